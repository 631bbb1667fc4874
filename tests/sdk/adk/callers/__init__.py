"""The code above a sequence: which saga it means, and which results it sees."""
