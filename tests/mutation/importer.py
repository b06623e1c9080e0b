"""An import hook that loads instrumented code. The files on disk stay unchanged."""

import re
from collections.abc import Mapping
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType

from tests.mutation.operators import SWITCHES, Switches


class InstrumentedFinder(MetaPathFinder):
    """Imports the given code for each file. Add it to ``sys.meta_path`` before any of these files is imported."""

    def __init__(self, code: Mapping[str, CodeType], switches: Switches) -> None:
        self._loaders = {_module_name(file): InstrumentedLoader(each, switches) for file, each in code.items()}

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        loader = self._loaders.get(name)
        return None if loader is None else spec_from_file_location(name, loader.path, loader=loader)


class InstrumentedLoader(SourceFileLoader):
    def __init__(self, code: CodeType, switches: Switches) -> None:
        super().__init__(_module_name(code.co_filename), code.co_filename)
        self._code, self._switches = code, switches

    def get_code(self, fullname: str) -> CodeType:
        return self._code

    def exec_module(self, module: ModuleType) -> None:
        setattr(module, SWITCHES, self._switches)
        super().exec_module(module)


def _module_name(file: str) -> str:
    return re.sub(r"^(modes|storage)/|\.py$", "", file).replace("/", ".")
