"""Cases with client-driven programs, races or several sagas."""
