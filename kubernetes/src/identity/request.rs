//! A node plugin's CertificateSigningRequest: its form, and whether it proves a node. No I/O.

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest as Request, CertificateSigningRequestSpec};
use kube::api::ObjectMeta;

/// The claim in which the API server names the node of the pod that a token is bound to.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// The node plugins of one release. Their Secret and their service account have the same name.
#[derive(Clone, Debug)]
pub(super) struct Plugins {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// What has become of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Pending,
    /// The certificate, in PEM.
    Issued(String),
    /// The reason.
    Denied(String),
}

impl Plugins {
    /// The signer's name, to which the chart restricts the controller.
    pub(super) fn signer(&self) -> String {
        format!("holdfast.io/{}.{}", self.namespace, self.name)
    }

    /// A new request for a PKCS #10 text.
    pub(super) fn request(&self, pem: String) -> Request {
        Request {
            metadata: ObjectMeta { generate_name: Some(format!("{}-", self.name)), ..ObjectMeta::default() },
            spec: CertificateSigningRequestSpec {
                request: ByteString(pem.into()),
                signer_name: self.signer(),
                usages: Some(vec!["digital signature".into(), "client auth".into()]),
                ..Default::default()
            },
            status: None,
        }
    }

    /// The node on which a request was made, or why it is denied. The API server overwrites the fields that this reads.
    pub(super) fn node_of<'a>(&self, request: &'a Request) -> Result<&'a str, String> {
        let account = format!("system:serviceaccount:{}:{}", self.namespace, self.name);
        if request.spec.username.as_ref() != Some(&account) {
            return Err(format!("only {account} may ask for a node's certificate"));
        }
        match request.spec.extra.as_ref().and_then(|extra| extra.get(NODE_NAME)).map(Vec::as_slice) {
            Some([node]) => Ok(node),
            _ => Err("the token names no node; use the token of a pod, on Kubernetes 1.31 or later".into()),
        }
    }
}

/// Whether a request has a condition such as `Approved`. Returns its message.
pub(super) fn condition(request: &Request, kind: &str) -> Option<String> {
    let mut all = request.status.as_ref()?.conditions.iter().flatten();
    all.find(|condition| condition.type_ == kind).map(|condition| condition.message.clone().unwrap_or_default())
}

pub(super) fn outcome(request: &Request) -> Outcome {
    if let Some(reason) = condition(request, "Denied").or_else(|| condition(request, "Failed")) {
        return Outcome::Denied(reason);
    }
    let certificate = request.status.as_ref().and_then(|status| status.certificate.as_ref());
    certificate.map_or(Outcome::Pending, |pem| Outcome::Issued(String::from_utf8_lossy(&pem.0).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pod_of_the_plugins_account_proves_a_node() {
        let plugins = Plugins { namespace: "files".into(), name: "node".into() };
        let node_of = |user: &str, nodes: &[&str]| {
            let mut request = plugins.request(String::new());
            request.spec.username = Some(user.into());
            request.spec.extra = Some([(NODE_NAME.into(), nodes.iter().map(|node| (*node).into()).collect())].into());
            plugins.node_of(&request).ok().map(str::to_owned)
        };
        let ours = "system:serviceaccount:files:node";
        assert_eq!(node_of(ours, &["a"]), Some("a".into()));
        assert_eq!([node_of(ours, &[]), node_of(ours, &["a", "b"])], [None, None]);
        for other in ["system:serviceaccount:other:node", "system:serviceaccount:files:default", "system:node:a", ""] {
            assert_eq!(node_of(other, &["a"]), None, "{other}");
        }
    }
}
