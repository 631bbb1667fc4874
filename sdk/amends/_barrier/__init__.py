"""Old import paths, for pickles only. The barrier is in `amends._storage.barrier`."""
