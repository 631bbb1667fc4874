"""A Django bookshop with an embedded coordinator. docs/guides/django.md explains it, and `make stack-demo` runs it.

If you copy it, leave out `demo.py` and `audit.py`, and replace `vendor.py` with your payment provider's library.
"""
