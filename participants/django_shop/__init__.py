"""A Django bookshop with an embedded coordinator. docs/guides/django.md explains it, and `make stack-demo` runs it.

If you copy it, replace `vendor.py` with your payment provider's library.
"""
