"""What the seeded operators of `tests/hosts` and `tests/sites` share, above all the check after each step."""
