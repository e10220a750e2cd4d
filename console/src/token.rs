//! The secret in the console's address: 128 random bits, new at each start and kept only in memory.
//!
//! It is the first segment of the path, as in `http://127.0.0.1:7410/TOKEN/`. A cookie would also be sent to every
//! other port of the host. With a query or a fragment, a program could no longer append a path to the address.

use holdfast_setup::random;

/// The token. It has no `Debug` and no `Display`, so that it stays out of logs.
pub struct Token(String);

impl Token {
    /// Draws a token.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self(format!("{:032x}", random::next_u128()?)))
    }

    /// The path of the page.
    pub fn root(&self) -> String {
        format!("/{}/", self.0)
    }

    /// What follows the token in a path whose first segment it is.
    pub fn strip<'a>(&self, path: &'a str) -> Option<&'a str> {
        let path = path.strip_prefix('/')?;
        let (given, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        // The time that this takes must not tell how much of a guess is right.
        let pairs = given.bytes().zip(self.0.bytes());
        let difference = pairs.fold(0, |difference, (given, own)| std::hint::black_box(difference | (given ^ own)));
        (given.len() == self.0.len() && difference == 0).then_some(rest)
    }
}
