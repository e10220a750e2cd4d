//! The names under which a cluster remembers the place of a repository.
//!
//! Invariant: the spellings of one place share a name, also while its disk is not mounted.

use crate::error::{Error, Result};
use crate::format::CONFIGS;
use crate::location::{Location, Options};
use holdfast_wire::repositories::PlaceId;
use std::path::{Component, Path, PathBuf};

/// The name that needs no look at a directory, which may hang.
///
/// # Errors
/// If it is not a repository's URL.
pub fn place_as_written(url: &str, options: &Options) -> Result<PlaceId> {
    Ok(match Location::parse(url)? {
        Location::Directory(path) => of_directory(&absolute(&path)?),
        Location::S3 { bucket, prefix } => {
            let server = options.server().unwrap_or_default().to_ascii_lowercase();
            let server = server.split_once("://").map_or("", |(_, rest)| rest.trim_end_matches('/'));
            let server = [":443", ":80"].iter().find_map(|port| server.strip_suffix(port)).unwrap_or(server);
            hashed(format!("s3://{bucket}/{prefix}\0{server}").as_bytes())
        }
    })
}

/// That name, and for a directory the one without symbolic links. A link may be on the missing disk, so both count.
///
/// # Errors
/// If it is not a repository's URL.
pub fn place_names(url: &str, options: &Options) -> Result<Vec<PlaceId>> {
    let mut names = vec![place_as_written(url, options)?];
    if let Location::Directory(path) = Location::parse(url)? {
        let path = absolute(&path)?;
        let resolve = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
        names.extend(path.ancestors().find_map(resolve).map(|resolved| of_directory(&resolved)));
        names.dedup();
    }
    Ok(names)
}

/// Whether a directory has the configuration of a repository.
pub fn holds_repository(directory: &Path) -> bool {
    CONFIGS.iter().any(|name| directory.join(name).exists())
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(|error| Error::Invalid(format!("cannot use the directory {path:?}: {error}")))
}

fn of_directory(absolute: &Path) -> PlaceId {
    let mut plain = PathBuf::new();
    for part in absolute.components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            part => plain.push(part),
        }
    }
    hashed(plain.as_os_str().as_encoded_bytes())
}

/// Clusters store these hashes, so neither they nor their texts may ever change.
fn hashed(name: &[u8]) -> PlaceId {
    PlaceId(*blake3::derive_key("holdfast backup place", name).first_chunk().expect("a key has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spellings_of_a_directory_share_a_name_although_it_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap().display().to_string();
        std::fs::create_dir(format!("{top}/disk")).unwrap();
        std::os::unix::fs::symlink("disk", format!("{top}/link")).unwrap();
        let names = |url: String| place_names(&url, &Options::default()).unwrap();
        let [name] = names(format!("{top}/disk/backups"))[..] else { panic!("it has one name") };
        for rest in ["disk//backups/", "disk/./backups", "gone/../disk/backups", "link/backups"] {
            assert!(names(format!("{top}/{rest}")).contains(&name), "{rest}");
        }
        assert_eq!(names(format!("file://{top}/disk/backups")), [name]);
        assert!(!names(format!("{top}/disk/other")).contains(&name));
    }

    #[test]
    fn the_names_that_clusters_have_stored_do_not_change() {
        let name = |url| format!("{:032x}", u128::from_be_bytes(place_as_written(url, &Options::default()).unwrap().0));
        assert_eq!(name("/backups"), "3f542ea3847b30f4d0f3b4487602b589");
        assert_eq!(name("s3://bucket/prefix"), "5e22f89876ac0aabf4b9b8242709d6da");
    }

    #[test]
    fn a_prefix_is_one_place_on_each_server() {
        let name = |url, endpoint: &str| {
            place_as_written(url, &Options { endpoint: Some(endpoint.into()), ..Options::default() }).unwrap()
        };
        let first = name("s3://bucket/a", "https://s3.test");
        assert_eq!(name("S3://bucket//a/", "https://S3.test:443/"), first);
        assert_ne!(name("s3://bucket/a", "https://other.test"), first);
        assert_ne!(name("s3://bucket/b", "https://s3.test"), first);
    }
}
