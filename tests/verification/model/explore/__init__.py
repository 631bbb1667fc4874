"""A model checker that runs the real core against modelled participants."""
