//! Formats errors for the terminal.

/// Joins an error's chain of causes, skipping a cause that the preceding message already states. The result is one
/// line, whatever names it contains.
pub fn format_chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        let cause = cause.trim_end();
        if text.is_empty() {
            text.push_str(cause);
        } else if !text.ends_with(cause) && !text.contains(&format!(": {cause}. ")) {
            text.push_str(": ");
            text.push_str(cause);
        }
    }
    holdfast_types::escape::line(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::{Context, Result};

    #[test]
    fn repeated_causes_are_printed_once() {
        let inner = || anyhow::anyhow!("no such file");
        assert_eq!(format_chain(&inner().context("cannot read x")), "cannot read x: no such file");
        assert_eq!(format_chain(&inner().context("cannot read x: no such file")), "cannot read x: no such file");
        assert_eq!(format_chain(&inner().context("x: no such file. Create it")), "x: no such file. Create it");
        let deep: Result<()> = Err(inner()).context("b: no such file").context("a");
        assert_eq!(format_chain(&deep.expect_err("an error")), "a: b: no such file");
    }
}
