"""The comparison of names that people type, such as those of columns and identifiers."""


def normalise_name(name: str) -> str:
    """Normalise a name for comparison: fold its case, and drop extra whitespace, quotes and a leading "#"."""
    return clean_name(name.lstrip("#").casefold())


def clean_name(name: str) -> str:
    """Strip surrounding quotes and collapse whitespace, including line breaks."""
    return " ".join(name.strip(" \"'").split())
