"""Lost responses and late requests, and the lookups that settle them."""
