"""Input and output on this machine: files, standard streams and the terminal."""
