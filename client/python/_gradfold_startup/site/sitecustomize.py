"""`gradfold worker` puts this directory first in PYTHONPATH, so Python runs this file first."""

import importlib.machinery
import importlib.util
import os
import sys


def _run_hidden_sitecustomize() -> None:
    """Python imports only the first module with this name."""
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize")
    if spec and spec.loader and spec.origin != __file__:
        module = sys.modules["sitecustomize"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)


sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
_run_hidden_sitecustomize()
if importlib.util.find_spec("_gradfold_startup"):  # the script may start another Python
    import _gradfold_startup

    _gradfold_startup.on_start_of_python()
