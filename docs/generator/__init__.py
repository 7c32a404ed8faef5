"""The parts of ``docs/generate.py``.

``reference`` and ``errors`` each render a page. ``pillar``, ``checks``, ``tables`` and
``json_output`` render sections of the reference, and ``pillar`` also the files in ``pillar/``.
``code_scan`` finds the codes that ``errors`` must explain.
"""
