"""The master's grains, collected only if a pillar file uses them.

Collecting grains took 0.2 s of CPU time and about 1 s in total on a loaded two-core host, and it
blocks on name resolution. That cost would be paid often: every command of this extension compiles
the master's pillar, and so does its external pillar module whenever a minion requests a pillar. Yet
most pillar files use no grain other than ``id``.
"""

from typing import Any, Callable, Dict, Iterator, Mapping, Optional


class MasterGrains(Dict[str, Any]):
    """A dictionary of the Salt master's grains that loads them only when they are needed.

    At first it contains only ``id``. The first access to any other grain calls ``collect``, which
    is slow, to load the rest.
    """

    def __init__(self, master_id: str, collect: Callable[[], Mapping[str, Any]]) -> None:
        super().__init__(id=master_id)
        self._collect: Optional[Callable[[], Mapping[str, Any]]] = collect
        # The caller sets this when Salt starts to render pillar files. Until then, each of Salt's
        # loaders counts or copies the grains, which must not trigger the collection.
        self.is_rendering = False

    def _load(self, key: object = None) -> None:
        """Collect all grains, unless that has been done or the requested ``key`` is present."""
        if self._collect is not None and not super().__contains__(key):
            collect = self._collect
            self._collect = None
            self.update({**collect(), "id": self["id"]})

    def __getitem__(self, key: str) -> Any:
        self._load(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self._load(key)
        return super().__contains__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._load(key)
        return super().get(key, default)

    def __iter__(self) -> Iterator[str]:
        self._load()
        return super().__iter__()

    def items(self) -> Any:
        self._load()
        return super().items()

    def values(self) -> Any:
        self._load()
        return super().values()

    def keys(self) -> Any:
        if self.is_rendering:
            self._load()
        return super().keys()

    def __len__(self) -> int:
        return len(self.keys())

    def __bool__(self) -> bool:
        return True

    def __repr__(self) -> str:
        return repr({key: self[key] for key in self.keys()})

    def __deepcopy__(self, memo: object) -> "MasterGrains":
        return self


def register_yaml_representer() -> None:
    """Let Salt's ``yaml`` filter dump MasterGrains. It writes NULL for unknown classes."""
    import salt.utils.yamldumper

    salt.utils.yamldumper.SafeOrderedDumper.add_representer(
        MasterGrains, lambda dumper, grains: dumper.represent_dict(grains)
    )
