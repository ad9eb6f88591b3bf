"""Properties ("laws") and checks that several test suites share.

Under pytest, tests/conftest.py enables assertion rewriting for this package. Some laws also run in plain
scripts: under a sanitizer, on the virtual cluster, or on MPI ranks with stand-in GPUs. For those, this module
applies the same rewriting, so that a failed assert shows its values everywhere.
"""

import ast
import sys
from importlib.machinery import PathFinder, SourceFileLoader


class _RewritingLoader(SourceFileLoader):
    def get_code(self, fullname):
        """Compile the module with rewritten asserts, bypassing the bytecode cache."""
        source = self.get_data(self.path)
        tree = ast.parse(source, self.path)
        if any(isinstance(node, ast.Assert) for node in ast.walk(tree)):
            from _pytest.assertion.rewrite import rewrite_asserts  # Slow to import, and not always needed.

            rewrite_asserts(tree, source, self.path)
        return compile(tree, self.path, "exec", dont_inherit=True)


class _RewritingFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path, target) if name.startswith(f"{__name__}.") else None
        if spec is not None:
            spec.loader = _RewritingLoader(name, spec.origin)
        return spec


if isinstance(__spec__.loader, SourceFileLoader):  # Otherwise pytest's import hook has loaded this package.
    sys.meta_path.insert(0, _RewritingFinder)
