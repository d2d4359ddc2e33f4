"""YAML that strangers wrote: read whole, but never more than it looks like.

Owns the limit on references: a few hundred bytes of them unfold to gigabytes in whoever copies, converts or prints the result.
Used by what reads and writes indexes and metadata.yaml, in the daemon and in archive_helper.py; must import nothing of the package.
"""

import itertools
from typing import Any

PARTS_MAX = 20_000  #: of a file that is read in the daemon: a tenth of a second
UNFOLDED_MAX = 8 << 20  #: characters and values with every reference written out; a file of 1 MiB without any has fewer
#: What a number counts as a key: its maker chooses its hash, and a map of equal ones costs the square of their number
_NUMBER_AS_KEY = 4 << 10
#: Characters of anything but a text: the expressions that tell what a value is keep all other threads waiting, a second for 4 MB
_VALUE_MAX = 100
_TEXT = "tag:yaml.org,2002:str"
_NUMBERS = ("tag:yaml.org,2002:int", "tag:yaml.org,2002:float")


def load(content: bytes, *, parts_max: int = PARTS_MAX, times: bool = True) -> Any:
    """Return what a text says, None for an empty one; without `times` those stay text. Raises ValueError."""
    import yaml  # heavy

    kind = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    try:
        parts = sum(1 for _ in itertools.islice(yaml.parse(content, Loader=kind), parts_max + 1))
    except yaml.YAMLError as error:
        raise ValueError(str(error)) from error
    if parts > parts_max:
        raise ValueError("it has too many parts")

    class Loader(kind):  # type: ignore[misc,valid-type]
        def resolve(self, node: type, value: str | None, implicit: object) -> object:
            return _TEXT if len(value or "") > _VALUE_MAX else super().resolve(node, value, implicit)

    loader = Loader(content)
    if not times:
        loader.yaml_implicit_resolvers = {
            key: [pair for pair in pairs if pair[0] != "tag:yaml.org,2002:timestamp"]
            for key, pairs in loader.yaml_implicit_resolvers.items()
        }
    try:
        node = loader.get_single_node()
        if node is None:
            return None
        if unfolded(node, {}) > UNFOLDED_MAX:
            raise ValueError("its references unfold to too much")
        return loader.construct_document(node)
    except (yaml.YAMLError, RecursionError) as error:
        raise ValueError(str(error)) from error
    except (LookupError, AttributeError, TypeError, ArithmeticError) as error:  # PyYAML believes tags: `!!bool z`
        raise ValueError("a value is not what its tag says") from error
    finally:
        loader.dispose()


def unfolded(node: Any, known: dict[int, int]) -> int:
    """Return how much a node is with all references written out; what contains itself is too much. Raises ValueError."""
    if id(node) not in known:
        known[id(node)] = UNFOLDED_MAX + 1
        parts = node.value if isinstance(node.value, list) else ()
        inner = [part for item in parts for part in (item if isinstance(item, tuple) else (item,))]
        own = len(node.value) if isinstance(node.value, str) else 0
        if own > _VALUE_MAX and node.tag not in (_TEXT, "tag:yaml.org,2002:binary"):
            raise ValueError("a number or a time is too long")
        own += _NUMBER_AS_KEY * sum(isinstance(item, tuple) and item[0].tag in _NUMBERS for item in parts)
        known[id(node)] = 8 + own + sum(unfolded(part, known) for part in inner)
    return known[id(node)]


def dump(value: Any, *, sort_keys: bool = False, allow_unicode: bool = False) -> bytes:
    """Return YAML without references. By libyaml: PyYAML's own emitter takes seconds for a MiB, in which every other thread crawls."""
    import yaml  # heavy

    class Dumper(getattr(yaml, "CSafeDumper", yaml.SafeDumper)):  # type: ignore[misc]
        def ignore_aliases(self, data: Any) -> bool:
            return True

    return str(yaml.dump(value, Dumper=Dumper, sort_keys=sort_keys, allow_unicode=allow_unicode)).encode()
