"""The storefront examples and `amends.adk`."""
