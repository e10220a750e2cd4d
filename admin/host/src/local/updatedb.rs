//! Advice on `updatedb`, which would walk every mounted volume each night, on each host.

use holdfast_mounts::{BLOCK_TYPE, TYPE};

const CONFIGURATION: &str = "/etc/updatedb.conf";

/// Prints the advice, unless this host's `updatedb` skips the volumes already.
pub fn advise() {
    if let Some(advice) = advice(std::fs::read_to_string(CONFIGURATION).ok().as_deref()) {
        eprintln!("{advice}");
    }
}

/// `configuration` is the text of that file, if it exists.
fn advice(configuration: Option<&str>) -> Option<String> {
    let types = format!("{TYPE} {BLOCK_TYPE}");
    let Some(text) = configuration else {
        return Some(format!("On each host that runs updatedb, add `{types}` to PRUNEFS in {CONFIGURATION}."));
    };
    let setting = text.lines().find(|line| line.trim_start().starts_with("PRUNEFS"));
    let skips =
        |kind: &str| setting.is_some_and(|line| line.split([' ', '"']).any(|word| word.eq_ignore_ascii_case(kind)));
    let command = match setting {
        _ if skips(TYPE) && skips(BLOCK_TYPE) => return None,
        Some(_) => format!("sed -i '/^ *PRUNEFS/s/\"/\"{types} /' {CONFIGURATION}"),
        None => format!("echo 'PRUNEFS=\"{types}\"' >> {CONFIGURATION}"),
    };
    Some(format!("updatedb would walk every mounted volume each night. To prevent that, run: {command}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advised_command_ends_the_advice() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["# PRUNEFS=\"a\"\nPRUNEFS=\"NFS afs\"\n", "PRUNEFS = \"9p\"\n", "PRUNEPATHS=\"/tmp\"\n"] {
            std::fs::write(&file, text).unwrap();
            let command = advice(Some(text)).unwrap().split_once("run: ").unwrap().1.replace(CONFIGURATION, "\"$0\"");
            assert!(
                std::process::Command::new("sh").args(["-c", &command]).arg(file.path()).status().unwrap().success()
            );
            assert_eq!(advice(Some(&std::fs::read_to_string(&file).unwrap())), None, "{text}");
        }
        assert!(advice(None).unwrap().contains("fuse.holdfast fuseblk.holdfast"));
    }
}
