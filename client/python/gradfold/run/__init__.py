"""The commands `gradfold run` and `gradfold check`. This package has no public names."""
