"""The bytes of safetensors files, for tests without that package, and for invalid files."""

import json
from pathlib import Path


def read(path):
    """Returns the header, and the bytes after it."""
    content = Path(path).read_bytes()
    end = 8 + int.from_bytes(content[:8], "little")
    return json.loads(content[8:end]), content[end:]


def tensor_bytes(path, name):
    header, data = read(path)
    return data[slice(*header[name]["data_offsets"])]


def write(path, header, data):
    text = json.dumps(header).encode()
    Path(path).write_bytes(len(text).to_bytes(8, "little") + text + data)
