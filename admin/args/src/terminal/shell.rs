//! Text in commands that an operator pastes into a shell.

/// A text as one word.
pub fn quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-@:".contains(c));
    if is_plain { text.into() } else { holdfast_types::escape::quoted(text) }
}
