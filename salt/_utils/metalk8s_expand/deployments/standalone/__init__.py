"""The standalone deployment: set up nodes from a Salt master that does not have MetalK8s.

On MetalK8s, its Salt states install a node. Without MetalK8s, the SLS files in ``salt/orchestrate``
and ``salt/roles`` do that, and this package is the Python code behind them. No other package of the
library imports it.
"""
