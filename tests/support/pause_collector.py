"""The fork server's first import. The libraries load faster without garbage collection."""

import gc

gc.disable()
