"""Build the archive that installs the extension on a MetalK8s bootstrap host."""
