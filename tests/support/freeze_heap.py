"""The fork server's last import. Garbage collection in a fork then skips the libraries' objects."""

import gc

gc.freeze()
gc.enable()
