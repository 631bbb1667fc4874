"""Three declared sagas with conditions, fan-out, signals and polling. Run them with `make examples`."""
