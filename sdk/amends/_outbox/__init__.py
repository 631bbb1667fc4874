"""The old import path of `Event`, for pickles only. The outbox is in `amends._storage.outbox`."""
