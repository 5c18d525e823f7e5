"""The NumPy client of the parameter server, on top of libgradfold. It never imports PyTorch."""
