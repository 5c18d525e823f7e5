"""The command `gradfold run`. gradfold-run(1) explains it. This package has no public names."""
