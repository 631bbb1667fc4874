"""Old import paths, for pickles only. The outbox is in `amends._storage.outbox`."""
