"""Points all tests at the C build: GRADFOLD_BUILD, or else build/release."""

import os

import server
from harness import BUILD

server.BIN[0] = os.environ["GRADFOLD_BIN"] = f"{BUILD}/bin"
os.environ["GRADFOLD_LIBRARY"] = f"{BUILD}/client/libgradfold.so.0"
