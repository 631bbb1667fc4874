"""Running rolled-back sagas again."""
