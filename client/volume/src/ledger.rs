//! The plugins' record of a volume, stored in its labels.
//!
//! | label | value |
//! | --- | --- |
//! | `holdfast.io/driver` | the managing orchestrator |
//! | `holdfast.io/name` | the orchestrator's name for the volume |
//! | `holdfast.io/parameters` | its parameters, as a JSON object |
//! | `holdfast.io/source` | for a clone, its [`Source`] as a JSON object |
//! | `holdfast.io/ephemeral` | for an inline volume, the node of its pod |
//! | `holdfast.io/no-retention` | `true` if its deletion purges it at once |
//! | `holdfast.io/generation` | the highest generation of any attachment or detachment |
//! | `holdfast.io/node.DIGEST` | an [`Attachment`] as a JSON object; DIGEST is of the orchestrator and the node's id |
//!
//! Other labels are preserved.

use crate::attachment::Attachment;
use crate::error::VolumeError;
use crate::spec::{Source, VolumeSpec};
use holdfast_wire::deletion::{INLINE_LABEL, NAME_LABEL, UNRETAINED_LABEL};
use holdfast_wire::volume::{LABELS_BYTES_MAX, Labels, VolumeFacts, labels_bytes};
use std::collections::BTreeMap;

/// Snapshots have this label too.
pub(crate) const DRIVER: &str = "holdfast.io/driver";
const SOURCE: &str = "holdfast.io/source";
const PARAMETERS: &str = "holdfast.io/parameters";
const GENERATION: &str = "holdfast.io/generation";
const NODE: &str = "holdfast.io/node.";
/// Hexadecimal digits of a digest: enough to avoid collisions between the nodes of any cluster.
const DIGEST_DIGITS: usize = 24;
/// Label bytes that attachments leave free, because ending one needs space too.
const RESERVE_BYTES: usize = 512;

/// A digest of a text that may be too long for a name, or contain forbidden characters.
pub fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..DIGEST_DIGITS].to_owned()
}

/// The label of a node's attachment.
fn key_of(driver: &str, node: &str) -> String {
    format!("{NODE}{}", digest(&format!("{driver}/{node}")))
}

/// A modifiable copy of a volume's labels.
#[derive(Clone, Debug)]
pub(crate) struct Ledger {
    name: String,
    labels: Labels,
}

impl Ledger {
    pub(crate) fn of(facts: &VolumeFacts) -> Self {
        Self { name: facts.record.name.clone(), labels: facts.labels.clone() }
    }

    /// The labels of a new volume.
    pub(crate) fn new(name: &str, driver: &str, spec: &VolumeSpec) -> Self {
        let mut labels = Labels::new();
        labels.insert(DRIVER.into(), driver.into());
        labels.insert(NAME_LABEL.into(), spec.name.clone());
        labels.insert(PARAMETERS.into(), parameters_text(&spec.parameters));
        spec.schedule.write(&mut labels);
        spec.rates.write(&mut labels);
        holdfast_wire::browsing::set(&mut labels, spec.browse_snapshots);
        if spec.is_unretained {
            labels.insert(UNRETAINED_LABEL.into(), "true".into());
        }
        if let Some(node) = &spec.ephemeral_on {
            labels.insert(INLINE_LABEL.into(), node.clone());
        }
        Self { name: name.into(), labels }
    }

    pub(crate) fn with_source(mut self, source: &Source) -> Self {
        self.labels.insert(SOURCE.into(), serde_json::to_string(source).expect("a plain structure"));
        self
    }

    pub(crate) fn into_labels(self) -> Labels {
        self.labels
    }

    fn word(&self, key: &str) -> Option<&str> {
        self.labels.get(key).map(String::as_str)
    }

    pub(crate) fn driver(&self) -> Option<&str> {
        self.word(DRIVER)
    }

    /// The orchestrator's name for the volume; for an unmanaged volume, its name in the cluster.
    pub(crate) fn asked(&self) -> &str {
        self.word(NAME_LABEL).unwrap_or(&self.name)
    }

    pub(crate) fn ephemeral_on(&self) -> Option<&str> {
        self.word(INLINE_LABEL)
    }

    pub(crate) fn parameters(&self) -> Result<BTreeMap<String, String>, VolumeError> {
        self.word(PARAMETERS).map_or_else(|| Ok(BTreeMap::new()), |text| self.read(PARAMETERS, text))
    }

    pub(crate) fn source(&self) -> Result<Option<Source>, VolumeError> {
        self.word(SOURCE).map(|text| self.read(SOURCE, text)).transpose()
    }

    fn generation(&self) -> Result<u64, VolumeError> {
        self.word(GENERATION).map_or(Ok(0), |text| self.read(GENERATION, text))
    }

    /// Allocates a new generation.
    pub(crate) fn next_generation(&mut self) -> Result<u64, VolumeError> {
        let next = self.generation()? + 1;
        self.labels.insert(GENERATION.into(), next.to_string());
        Ok(next)
    }

    /// Each attachment, or the error from parsing it.
    pub(crate) fn attachments_each(&self) -> impl Iterator<Item = Result<Attachment, VolumeError>> {
        let rows = self.labels.iter().filter(|(key, _)| key.starts_with(NODE));
        rows.map(|(key, text)| self.read(key, text))
    }

    pub(crate) fn attachments(&self) -> Result<Vec<Attachment>, VolumeError> {
        self.attachments_each().collect()
    }

    /// One node's attachment, even if other labels are unreadable.
    pub(crate) fn attachment(&self, driver: &str, node: &str) -> Result<Option<Attachment>, VolumeError> {
        let key = key_of(driver, node);
        self.word(&key).map(|text| self.read(&key, text)).transpose()
    }

    /// The key and text of a node's attachment.
    pub(crate) fn label_of(&self, driver: &str, node: &str) -> Option<(String, String)> {
        self.labels.get_key_value(&key_of(driver, node)).map(|(key, text)| (key.clone(), text.clone()))
    }

    pub(crate) fn put(&mut self, attachment: &Attachment) {
        let text = serde_json::to_string(attachment).expect("a plain structure");
        self.labels.insert(key_of(&attachment.driver, &attachment.node), text);
    }

    pub(crate) fn remove(&mut self, attachment: &Attachment) {
        self.labels.remove(&key_of(&attachment.driver, &attachment.node));
    }

    /// Whether the labels fit within their size limit, with the reserve.
    pub(crate) fn fits(&self) -> bool {
        labels_bytes(&self.labels) + RESERVE_BYTES <= LABELS_BYTES_MAX
    }

    fn read<T: serde::de::DeserializeOwned>(&self, key: &str, text: &str) -> Result<T, VolumeError> {
        serde_json::from_str(text).map_err(|error| VolumeError::Broken {
            reason: format!("label {key} of volume {:?} is {text:?}, which cannot be read: {error}", self.name),
        })
    }
}

fn parameters_text(parameters: &BTreeMap<String, String>) -> String {
    serde_json::to_string(parameters).expect("a map of texts")
}
