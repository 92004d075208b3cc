"""The third part of an answer: the circumstances of the harm, from which a remedy is chosen."""
