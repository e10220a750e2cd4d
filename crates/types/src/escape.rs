//! Makes names safe to print: no name may end a line, move the cursor or reorder the text around it.

use std::borrow::Cow;
use std::path::Path;

/// Control characters, line separators, and the invisible characters that change the direction of text.
fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, needs: impl Fn(usize, char) -> bool) -> Cow<'_, str> {
    if !text.char_indices().any(|(at, c)| needs(at, c)) {
        return text.into();
    }
    let mut escaped = String::new();
    for (at, c) in text.char_indices() {
        match c {
            _ if !needs(at, c) => escaped.push(c),
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            _ => escaped.extend(c.escape_unicode()),
        }
    }
    escaped.into()
}

/// Escapes a line that may contain names, as Rust does: `\n`, `\u{1b}`. Ordinary text stays as it is.
pub fn line(text: &str) -> Cow<'_, str> {
    escape(text, |_, c| is_unsafe(c))
}

/// Like [`line()`] for one name. Also escapes its outer spaces, which a reader could not see.
pub fn name(text: &str) -> Cow<'_, str> {
    let inner = text.len() - text.trim_start().len()..text.trim_end().len();
    escape(text, |at, c| is_unsafe(c) || !inner.contains(&at))
}

/// Like [`line()`] for a path. Bytes that are not UTF-8 become U+FFFD.
pub fn path(path: &Path) -> String {
    line(&path.to_string_lossy()).into_owned()
}

/// A name as the last argument of a command that the operator pastes into a shell.
pub fn argument(name: &str) -> String {
    let options_end = if name.starts_with('-') { "-- " } else { "" };
    format!("{options_end}{}", quote(name))
}

/// One word of a command that the operator pastes into a shell. A character that [`line()`] would escape is written as
/// its bytes, in the quotes `$'...'`, so that the printed command still means the same name. `shlex` leaves those raw.
pub fn quote(text: &str) -> String {
    if !text.contains(is_unsafe) {
        return shlex::try_quote(text).expect("NUL is a control character").into_owned();
    }
    let escaped = |c: char| match c {
        '\'' | '\\' => format!("\\{c}"),
        _ if is_unsafe(c) => c.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect(),
        _ => c.to_string(),
    };
    format!("$'{}'", text.chars().map(escaped).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_could_mislead_is_escaped() {
        for plain in ["", "main", "a b", "größe-中", "a\\b\"c"] {
            assert_eq!(name(plain), plain);
        }
        assert_eq!(name(" a\nb\x1b[0m\u{9b}\u{202e} "), r"\u{20}a\nb\u{1b}[0m\u{9b}\u{202e}\u{20}");
        assert_eq!(line("  a\rb "), r"  a\rb ");
    }

    #[test]
    fn an_argument_keeps_its_meaning_when_its_line_is_escaped() {
        assert_eq!(line(&argument("-it's\u{202e}\\1")), r"-- $'-it\'s\342\200\256\\1'");
    }
}
