"""Push and pull: the parameter server's client, on top of libgradfold. It never imports PyTorch."""
