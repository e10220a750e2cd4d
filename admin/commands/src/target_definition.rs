//! Defines and changes backup targets.
//!
//! Invariant: an omitted setting stays. So a target loses its key only by `--plain`.

use crate::common::{LEADER_TIMEOUT, ask_map};
use crate::destination::{KEY_FILE_VARIABLE, WHY_KEY, is_encrypted};
use crate::targets::{self, Defined};
use anyhow::{Context, Result, bail, ensure};
use holdfast_args::TargetArguments;
use holdfast_backup::{ENDPOINT_VARIABLES, Error, Options, directory_of, place_as_written};
use holdfast_client::{Cluster, Schedules};
use holdfast_wire::level::Feature;
use holdfast_wire::repositories::{Secrecy, Terms};
use holdfast_wire::scheduler::Target;
use std::path::Path;

const KEY_VARIABLE: &str = "HOLDFAST_BACKUP_KEY";

/// What a command that names a target wants of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// It only reads, and never starts a repository.
    Reading,
    /// Backups go there.
    Backups {
        /// The operator has said `--plain`.
        plain: bool,
    },
}

/// Defines a target that is given as a URL. Any other must exist.
pub(crate) async fn require(cluster: &Cluster, name: &str, need: Need) -> Result<()> {
    let plain = need == Need::Backups { plain: true };
    let given = TargetArguments { name: name.into(), plain, ..TargetArguments::default() };
    let Some(old) = targets::all(cluster).await?.remove(name) else {
        ensure!(
            name.contains('/'),
            "there is no backup target {name:?}; give a URL instead, or define it: holdfast admin schedule target set NAME URL"
        );
        return define(cluster, &TargetArguments { url: Some(name.into()), ..given }, need).await.map(drop);
    };
    ensure!(
        !(plain && old.has_key()),
        "this target has a key; omit --plain, or drop the key with `holdfast admin schedule target set NAME --plain`"
    );
    if plain && old.repository.is_none() {
        define(cluster, &given, need).await?;
    }
    Ok(())
}

/// Defines a target, or changes the given settings of one.
pub(crate) async fn define(cluster: &Cluster, given: &TargetArguments, need: Need) -> Result<Target> {
    let schedules = Schedules::of(cluster, LEADER_TIMEOUT);
    let name = &given.name;
    let old = targets::all(cluster).await?.remove(name);
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (target, terms) = after(old.as_ref(), given, variable)?;
    check(&target)?;
    let keeps_repository =
        old.is_some_and(|old| old.repository.is_some() && old.target.is_same_place(&target)) && !terms.allows_new;
    if need != Need::Reading && terms.secrecy == Secrecy::Inherited && !keeps_repository {
        refuse_plain_start(cluster, &target).await?;
    }
    if schedules.target_states().await?.is_some() {
        schedules.define_target(name, target.clone(), terms).await?;
    } else {
        // The scheduler would not learn of the consent.
        if terms.secrecy == Secrecy::Plain && is_encrypted(cluster).await? {
            ask_map(cluster).await?.level().require(Feature::BackupPlaces)?;
        }
        schedules.set_target(name, Some(target.clone())).await?;
        if terms.allows_new {
            schedules.set_repository(name, target.clone(), None).await?;
        }
    }
    if target.key_file.is_none() && !given.plain && variable(KEY_VARIABLE).is_some() {
        eprintln!("holdfast: this target has no key file, so every metadata server needs {KEY_VARIABLE} too");
    }
    Ok(target)
}

/// The `old` settings with what is given. The environment supplies only what the target has not settled yet.
fn after(
    old: Option<&Defined>,
    given: &TargetArguments,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<(Target, Terms)> {
    let before = old.map(|old| &old.target);
    let url = given.url.clone().or(before.map(|before| before.url.clone()));
    let url = url.with_context(|| format!("there is no backup target {:?}; give its URL too", given.name))?;
    let is_bucket = |url: &str| directory_of(url).map(|directory| directory.is_none());
    let first_of = |names: &[&str]| names.iter().find_map(|name| variable(name));
    let (endpoint, region) = match before.filter(|before| is_bucket(&before.url).unwrap_or(false)) {
        _ if !is_bucket(&url)? => (None, None),
        Some(before) => (before.endpoint.clone(), before.region.clone()),
        None => (first_of(&ENDPOINT_VARIABLES), first_of(&["AWS_REGION", "AWS_DEFAULT_REGION"])),
    };
    let replaced = |given: &Option<String>, old| given.clone().map_or(old, |new| (new != "none").then_some(new));
    let mut target = Target {
        url,
        key_file: given.key_file.clone().or(before.and_then(|before| before.key_file.clone())).filter(|_| !given.plain),
        endpoint: replaced(&given.endpoint, endpoint),
        region: replaced(&given.region, region),
        instance_credentials: given.instance_credentials.or(before.map(|it| it.instance_credentials)).unwrap_or(false),
    };
    let unmoved = old.filter(|old| old.target.is_same_place(&target));
    let mut terms = old.and_then(|old| old.terms.clone()).unwrap_or_default();
    if unmoved.is_none() {
        terms = terms.without_consents();
    }
    terms.allows_new |= given.new_repository;
    // A key would lock a target out of its plain repository.
    let takes_key = terms.allows_new || unmoved.is_none_or(|old| old.repository.is_none());
    if given.plain {
        terms.secrecy = Secrecy::Plain;
    } else {
        target.key_file = target.key_file.or_else(|| variable(KEY_FILE_VARIABLE).filter(|_| takes_key));
        if target.key_file.is_some() || (takes_key && variable(KEY_VARIABLE).is_some()) {
            terms.secrecy = Secrecy::Key;
        }
    }
    Ok((target, terms))
}

/// Checks what can be checked away from the metadata servers.
fn check(target: &Target) -> Result<()> {
    let is_relative = directory_of(&target.url)?.is_some_and(|directory| directory.is_relative());
    ensure!(!is_relative, "the directory {:?} is opened by the metadata servers; give an absolute path", target.url);
    if let Some(file) = &target.key_file {
        ensure!(
            Path::new(file).is_absolute(),
            "the key file {file:?} is read by the metadata servers; give an absolute path"
        );
    }
    let has_secret = target.endpoint.as_ref().is_some_and(|endpoint| endpoint.contains(['@', '?']));
    ensure!(!has_secret, "the cluster stores no secret; put the keys into the metadata servers' AWS_* variables");
    Ok(())
}

/// Refuses a target without a key now, if this host can see that the scheduler would refuse its first run.
async fn refuse_plain_start(cluster: &Cluster, target: &Target) -> Result<()> {
    let place = place_as_written(&target.url, &Options { endpoint: target.endpoint.clone(), ..Options::default() })?;
    let memory = Schedules::of(cluster, LEADER_TIMEOUT).place(&[place]).await?.unwrap_or_default();
    if !memory.was_encrypted && !is_encrypted(cluster).await.unwrap_or(false) {
        return Ok(());
    }
    let listed = Defined { target: target.clone(), repository: None, terms: None }.list_briefly().await;
    if let Some(Error::NoRepository(url)) = listed.err().and_then(|error| error.downcast().ok()) {
        bail!(
            "{}, {WHY_KEY}. Give it a key with `holdfast admin schedule target set NAME URL --key-file FILE`, or pass \
             --plain",
            Error::NeedsKey(url)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(target: Target) -> Defined {
        Defined { target, repository: Some("id".into()), terms: Some(Terms::default()) }
    }

    fn at(url: &str) -> TargetArguments {
        TargetArguments { url: Some(url.into()), ..TargetArguments::default() }
    }

    #[test]
    fn omitted_settings_stay_whatever_the_environment_says() {
        let text = |text: &str| Some(text.to_owned());
        let (key_file, endpoint) = (text("/key"), text("https://s3.test"));
        let target = Target { url: "s3://a".into(), key_file, endpoint, region: None, instance_credentials: true };
        let changed = |given| after(Some(&used(target.clone())), &given, |_| text("other")).unwrap();
        let (renewed, terms) = changed(TargetArguments { new_repository: true, ..TargetArguments::default() });
        assert_eq!((&renewed, terms.secrecy, terms.allows_new), (&target, Secrecy::Key, true));
        assert_eq!(changed(at("s3://b")).0, Target { url: "s3://b".into(), ..target.clone() });
        let (bare, terms) = changed(TargetArguments {
            plain: true,
            endpoint: text("none"),
            instance_credentials: Some(false),
            ..TargetArguments::default()
        });
        assert_eq!((bare, terms.secrecy), (Target { url: "s3://a".into(), ..Target::default() }, Secrecy::Plain));
    }

    #[test]
    fn a_key_in_the_environment_counts_until_the_target_has_a_repository() {
        let only = |set: &'static str| move |name: &str| (name == set).then(|| "/key".to_owned());
        let plain = used(Target { url: "/a".into(), ..Target::default() });
        for (old, url, has_key) in [(None, "/a", true), (Some(&plain), "/b", true), (Some(&plain), "/a", false)] {
            assert_eq!(after(old, &at(url), only(KEY_FILE_VARIABLE)).unwrap().0.key_file.is_some(), has_key);
            assert_eq!(after(old, &at(url), only(KEY_VARIABLE)).unwrap().1.secrecy == Secrecy::Key, has_key);
        }
    }

    #[test]
    fn a_new_place_inherits_the_need_for_a_key_but_no_consent() {
        for (secrecy, inherited) in [(Secrecy::Key, Secrecy::Key), (Secrecy::Plain, Secrecy::Inherited)] {
            let terms = Terms { secrecy, allows_new: true, ..Terms::default() };
            let old = Defined { terms: Some(terms.clone()), ..used(Target { url: "/a".into(), ..Target::default() }) };
            assert_eq!(after(Some(&old), &at("/a"), |_| None).unwrap().1, terms);
            assert_eq!(
                after(Some(&old), &at("/b"), |_| None).unwrap().1,
                Terms { secrecy: inherited, ..Terms::default() }
            );
        }
    }
}
