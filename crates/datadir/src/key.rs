//! An operator's key, in the forms in which people save one.
//!
//! Invariant: the raw, hex and base64 forms of the same bytes are the same key, with or without a final line end. A raw
//! key may itself end like a line, so such bytes count in no form. The rules are frozen: stored keys depend on them.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use data_encoding::HEXLOWER_PERMISSIVE;
use holdfast_wire::encryption::Fingerprint;

const BYTES_MIN: usize = 32;
/// How many of those may be the bytes of a line end. One random key in 2^35 has more.
const LINE_END_BYTES_MAX: usize = 4;
/// The width at which `base64` wraps its output, and that of `openssl`.
const WRAP_WIDTH: usize = 76;
const PEM_WRAP_WIDTH: usize = 64;
const NOT_ENCODED: &str = "its text is neither hex nor base64";
const REMEDY: &str = "make a good one with: head -c 32 /dev/urandom | base64";

/// Where the bytes of a key come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supplier {
    /// Its text may also be a passphrase.
    File,
    /// Its text must be hex or base64, because a command may print an error and still exit with 0.
    Command,
}

/// What is derived from an operator's key.
#[derive(Clone)]
pub(crate) struct Key {
    pub fingerprint: Fingerprint,
    /// Wraps the keys of directories.
    pub wrapping: [u8; 32],
}

impl Key {
    /// The keys in what a source has supplied. In text, an empty line separates two keys.
    pub fn parse_all(supplied: &[u8], supplier: Supplier) -> Result<Vec<Self>, String> {
        let is_text = |text: &&str| text.chars().all(|c| c.is_ascii_graphic() || c.is_ascii_whitespace());
        // PowerShell's `>` saves text in this way.
        let wide = supplied.strip_prefix(b"\xff\xfe").and_then(|units| String::from_utf16le(units).ok());
        let text = wide
            .as_deref()
            .or(str::from_utf8(supplied).ok())
            .map(|text| text.trim_start_matches('\u{feff}'))
            .filter(is_text);
        let Some(text) = text else {
            if supplier == Supplier::Command && is_message(supplied) {
                return Err(NOT_ENCODED.into());
            }
            return Ok(vec![Self::of_bytes(supplied)?]);
        };
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        let paragraphs = lines.split(|line| line.is_empty()).filter(|lines| !lines.is_empty());
        let keys = paragraphs.map(|lines| Self::of_lines(lines, supplier)).collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() { Err(format!("it is empty; {REMEDY}")) } else { Ok(keys) }
    }

    /// Refuses what looks like two keys, which would otherwise be taken for a third.
    fn of_lines(lines: &[&str], supplier: Supplier) -> Result<Self, String> {
        let text = lines.concat();
        let decoded = decode(&text);
        let is_whole = |line: &&str| decode(line).is_some_and(|bytes| bytes.len() >= BYTES_MIN);
        let are_several = match lines {
            [line] => {
                line.split_once('=').is_some_and(|(first, rest)| is_whole(&first) && rest.len() > 1)
                    || line.split_whitespace().filter(is_whole).count() > 1
            }
            _ => decoded.is_none() || (lines.iter().all(is_whole) && !is_wrapped_base64(lines)),
        };
        if are_several {
            return Err("it is not one key; put an empty line between two keys, and a long key on one line".into());
        }
        match decoded {
            Some(bytes) => Self::of_bytes(&bytes).map_err(|reason| format!("read as hex or base64, {reason}")),
            None if supplier == Supplier::Command => Err(NOT_ENCODED.into()),
            None => Self::of_bytes(text.as_bytes()),
        }
    }

    fn of_bytes(bytes: &[u8]) -> Result<Self, String> {
        let line_end = bytes.iter().rev().take_while(|byte| matches!(byte, b'\n' | b'\r')).count();
        let material = &bytes[..bytes.len() - line_end];
        if material.len() + line_end.min(LINE_END_BYTES_MAX) < BYTES_MIN {
            return Err(format!("the key has {} bytes, and needs at least {BYTES_MIN}; {REMEDY}", material.len()));
        }
        let secret = hmac::Key::new(hmac::HMAC_SHA256, material);
        let derive = |purpose: &str| -> [u8; 32] {
            hmac::sign(&secret, purpose.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
        };
        let fingerprint = Fingerprint(*derive("holdfast disk key: fingerprint").first_chunk().expect("32 bytes"));
        Ok(Self { fingerprint, wrapping: derive("holdfast disk key: wrapping") })
    }
}

/// Whether these bytes are text in any language, perhaps with a terminal's colours.
fn is_message(supplied: &[u8]) -> bool {
    str::from_utf8(supplied).is_ok_and(|text| text.chars().all(|c| !c.is_control() || c.is_whitespace() || c == '\x1b'))
}

/// Whether these lines can only be one long key. Two lines from `openssl` could be a key of 48 bytes and another.
fn is_wrapped_base64(lines: &[&str]) -> bool {
    let Some((last, full)) = lines.split_last() else { return false };
    let is_wrapped_at = |width| full.iter().all(|line| line.len() == width) && last.len() <= width;
    from_hex(&lines.concat()).is_none()
        && (is_wrapped_at(WRAP_WIDTH) || (is_wrapped_at(PEM_WRAP_WIDTH) && full.len() > 1))
}

/// The bytes that hex or base64 stands for, also as a JSON string.
fn decode(text: &str) -> Option<Vec<u8>> {
    let text = text.strip_circumfix('"', '"').unwrap_or(text);
    let base64 = || STANDARD_NO_PAD.decode(text.trim_end_matches('=').replace('-', "+").replace('_', "/")).ok();
    from_hex(text).or_else(base64)
}

pub(crate) fn from_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
    use data_encoding::HEXLOWER;
    use holdfast_types::prng::mix;

    fn fingerprints(supplied: &[u8]) -> Result<Vec<Fingerprint>, String> {
        Ok(Key::parse_all(supplied, Supplier::File)?.iter().map(|key| key.fingerprint).collect())
    }

    fn wrapped(text: &str, width: usize) -> String {
        text.as_bytes().chunks(width).map(|line| String::from_utf8_lossy(line)).collect::<Vec<_>>().join("\r\n")
    }

    #[test]
    fn every_form_of_a_key_is_the_same_key() {
        for seed in 0..400u64 {
            let mut raw: Vec<u8> = (0..32 + seed % 53).map(|at| mix(seed << 8 | at) as u8).collect();
            let end: &[u8] = [&b""[..], b"\n", b"\r\n", b"\r", b" "][seed as usize % 5];
            raw.splice(raw.len() - end.len().., end.iter().copied());
            let (hex, base64) = (HEXLOWER.encode(&raw), STANDARD.encode(&raw));
            let texts = [hex.to_uppercase(), wrapped(&hex, 60), wrapped(&base64, 76), URL_SAFE_NO_PAD.encode(&raw)];
            let marked = format!("\u{feff}{base64}");
            let expected = fingerprints(&raw).unwrap();
            for form in texts.into_iter().chain([hex, base64, marked]).map(String::into_bytes).chain([raw]) {
                for line_end in ["", "\n", "\r\n"] {
                    assert_eq!(fingerprints(&[&form, line_end.as_bytes()].concat()).unwrap(), expected, "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn a_long_key_may_be_wrapped_and_any_key_quoted() {
        for (bytes, width) in [(96, 76), (756, 76), (128, 64), (756, 64)] {
            let raw: Vec<u8> = (0..bytes).map(|at| mix(at) as u8).collect();
            let base64 = STANDARD.encode(&raw);
            for form in [wrapped(&base64, width), format!("\"{base64}\"\n")] {
                assert_eq!(fingerprints(form.as_bytes()).unwrap(), fingerprints(&raw).unwrap(), "{bytes} bytes");
            }
        }
    }

    #[test]
    fn a_key_that_powershell_has_saved_is_the_same_key() {
        let saved = format!("\u{feff}{}\r\n", STANDARD.encode([0xf1; 32]));
        let saved: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(fingerprints(&saved).unwrap(), fingerprints(&[0xf1; 32]).unwrap());
        assert_ne!(fingerprints(&[b"\xff\xfe", &[0xf1; 32][..]].concat()).unwrap(), fingerprints(&saved).unwrap());
    }

    #[test]
    fn a_short_key_is_refused_with_a_command_that_makes_one() {
        let short = [HEXLOWER.encode(&[0xab; 31]), STANDARD.encode([0xfe; 31]), "hunter2!\n".into(), "\n".repeat(40)];
        for supplied in short.map(String::into_bytes).into_iter().chain([vec![0xfe; 31], Vec::new()]) {
            assert!(fingerprints(&supplied).unwrap_err().ends_with(REMEDY));
        }
    }

    #[test]
    fn an_empty_line_separates_keys() {
        let both = format!("{}\r\n\r\n{}\n\n", HEXLOWER.encode(&[0xf1; 32]), STANDARD.encode([0xf2; 32]));
        let expected = [[0xf1; 32], [0xf2; 32]].map(|raw| fingerprints(&raw).unwrap()[0]);
        assert_eq!(fingerprints(both.as_bytes()).unwrap(), expected);
        let (hex, base64) = (HEXLOWER.encode(&[7; 32]), STANDARD.encode([7; 32]));
        for (key, between) in [(&hex, "\n"), (&hex, " "), (&base64, "\n"), (&base64, "")] {
            assert!(fingerprints(format!("{key}{between}{key}").as_bytes()).unwrap_err().contains("not one key"));
        }
    }
}
