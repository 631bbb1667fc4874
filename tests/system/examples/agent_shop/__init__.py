"""The storefront examples."""
