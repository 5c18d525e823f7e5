#!/usr/bin/env bash
# ms-swift 4.6.0 cannot train with PyTorch 2.16.0, and its error does not name the cause.
#
# Expected: `swift sft` starts with the PyTorch that an installation of ms-swift chooses.
# Seen: "cannot import name 'sft_main' from 'swift.pipelines'". The cause is that PyTorch has no
# torch.jit.script any more. ms-swift imports its modules lazily, so Python takes that
# AttributeError for a missing name, and drops its text.
# Remedy: install torch==2.13.0 beside ms-swift.
set -euo pipefail
"$(dirname "$0")/with" ms-swift==4.6.0 torch==2.16.0 transformers==5.19.0 <<'END'
import traceback

shown = cause = ""
try:
    from swift.pipelines import sft_main
except ImportError:
    shown = traceback.format_exc()
try:
    import swift.sequence_parallel
except AttributeError as error:
    cause = str(error)
print(f"the user sees: {shown}the cause: {cause}")
assert "cannot import name 'sft_main'" in shown and "torch.jit" not in shown
assert "'torch.jit' has no attribute 'script'" in cause
END
