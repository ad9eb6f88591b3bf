"""What pyproject.toml cannot say: the kernels' place and their compilation."""

import os
import platform
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import nanobind
from setuptools import Extension, find_packages, setup
from setuptools.command.build_ext import build_ext

CPU = Path("kernels", "cpu")
NANOBIND = Path(nanobind.include_dir()).parent
"""Its headers, its own part of the module, and what that part includes."""
ARM_FLAGS = ["-fno-schedule-insns"] if platform.machine() == "aarch64" else []
"""On Arm, GCC orders the instructions before it assigns registers, and then spills most of a rotation."""
STRICT_FLAGS = ["-Werror"] if os.environ.get("HPC_FL_WERROR") else []
"""CI sets that variable. A newer compiler's warning must not cost a user the kernels."""


def files(*endings: str) -> list[str]:
    return sorted(str(path) for ending in endings for path in CPU.glob(f"*{ending}"))


class ParallelBuild(build_ext):
    """Compiles the files of an extension side by side; setuptools does that only for whole extensions."""

    def build_extensions(self) -> None:
        compile_files = self.compiler.compile

        def compile_each(sources: list[str], **options: Any) -> list[str]:
            # A few at most, because a cluster's login node is shared.
            with ThreadPoolExecutor(4) as pool:
                found = pool.map(lambda source: compile_files([source], **options), sources)
                return [one for objects in found for one in objects]

        self.compiler.compile = compile_each
        super().build_extensions()


setup(
    platforms=["Linux"],
    cmdclass={"build_ext": ParallelBuild},
    # Installed as a top-level package of its own, kernels/ would clash with others of that name.
    packages=[*find_packages(include=["hpc_fl*"]), "hpc_fl._kernels"],
    package_dir={"hpc_fl._kernels": "kernels"},
    ext_modules=[
        Extension(
            "hpc_fl._kernels._cpu",
            files(".cpp"),
            depends=files(".h", ".inl"),
            include_dirs=[str(NANOBIND / part) for part in ("include", "src", "ext/robin_map/include")],
            define_macros=[("NDEBUG", None)],
            language="c++",
            extra_compile_args=[
                "-std=c++17",
                "-O3",
                "-g0",  # Python's own flags ask for debugging information, which slows the installation down.
                # Products and sums are not contracted: every instruction set has the reference's bits.
                "-ffp-contract=off",
                "-fopenmp",
                "-fvisibility=hidden",
                "-Wall",
                "-Wextra",
                *ARM_FLAGS,
                *STRICT_FLAGS,
            ],
            extra_link_args=["-fopenmp"],
            optional=True,  # without a compiler the reference takes its place, and `hpc-fl doctor` says so
        )
    ],
)
