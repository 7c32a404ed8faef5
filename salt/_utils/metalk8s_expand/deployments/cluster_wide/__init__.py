"""Work that no single deployment can do, because it spans several saltenvs or has none."""
