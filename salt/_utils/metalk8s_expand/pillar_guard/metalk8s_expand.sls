# Salt registers a Python SLS in sys.modules under its file name. With this file's name, it would
# replace the library there.
include:
  - metalk8s_expand_isolated
