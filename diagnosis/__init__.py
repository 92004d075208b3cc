"""The diagnosis: it turns the stored measurements and estimates into findings, proofs and problems."""
