"""The demo: four orders on real processes, including a late reply and a crash, followed by an audit."""
