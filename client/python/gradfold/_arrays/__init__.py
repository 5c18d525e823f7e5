"""The program's arrays: their trees, dtypes, addresses and memory, and copies from a device.

Push and pull and the elastic loop share this package. It knows neither jobs nor the C library.
"""
