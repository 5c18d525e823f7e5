"""The conversation in docs/reference/protocol.md, byte for byte, with a server.

usage: test_readme.py GRADFOLDD README.md"""

import os
import re
import socket
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../support"))

from server import Server

SECONDS = 30


def conversation(readme):
    """The lines of the hex block: ('>', hex), ('<', hex), ('<', None) for any answer.

    In an answer, a dot stands for any digit."""
    with open(readme, encoding="utf-8") as f:
        block = re.search(r"^```hex\n(.*?)^```$", f.read(), re.DOTALL | re.MULTILINE).group(1)
    for line in block.splitlines():
        if line[0] in "<>":
            yield line[0], None if "*" in line else line[1:].replace(" ", "")


def receive_frame(connection):
    prefix = connection.recv(16, socket.MSG_WAITALL)
    size = int.from_bytes(prefix[4:8], "little") + int.from_bytes(prefix[8:16], "little")
    return prefix + connection.recv(size, socket.MSG_WAITALL)


def talk(connection, lines):
    answers = 0
    for direction, expected in lines:
        if direction == ">":
            connection.sendall(bytes.fromhex(expected))
            continue
        got = receive_frame(connection)
        if expected is not None:
            answers += 1
            if not re.fullmatch(expected, got.hex()):
                sys.exit(f"answered   {got.hex()}\ndocumented {expected}")
    return answers


def main():
    gradfoldd, readme = sys.argv[1:]
    with (
        Server(program=gradfoldd) as server,
        socket.create_connection(server.address, SECONDS) as connection,
    ):
        answers = talk(connection, conversation(readme))
    if answers != 2:
        sys.exit(f"{answers} answers compared instead of 2")


if __name__ == "__main__":
    main()
