"""`gradfold run`: finds the other machines and supervises the workers. Start reading in `run`."""
