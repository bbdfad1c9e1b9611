"""Read the names of settings as users type them: `at_once`, `at-once` and `At Once` are one name."""

from collections.abc import Collection, Mapping

from roost.cluster.errors import InvalidField


def setting_name(written: str) -> str:
    """Return a name as it is documented and stored: in lower case, with underscores."""
    return written.strip().lower().replace("-", "_").replace(" ", "_")


def flag_name(written: str) -> str:
    """Return a name as a flag spells it, without the leading dashes."""
    return setting_name(written).replace("_", "-")


def with_setting_names[T](table: Mapping[str, T], known: Collection[str], prefix: str = "") -> dict[str, T]:
    """Respell the keys that name a `known` setting, and keep the others. Raises InvalidField for `prefix` and a key that is given twice."""
    named: dict[str, T] = {}
    for key, value in table.items():
        name = key if key in known or setting_name(key) not in known else setting_name(key)
        if name in named:
            raise InvalidField(f"{prefix}{key}", "is given twice, in different spellings; keep one")
        named[name] = value
    return named
