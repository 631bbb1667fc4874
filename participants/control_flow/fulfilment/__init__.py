"""Orders that fan out into shipment sagas. `make fulfilment-demo` runs them."""
