"""The contents of a folder, to show that a command has left it as it was."""


def contents(folder):
    """Return the bytes of each file below `folder`, by its relative path."""
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}
