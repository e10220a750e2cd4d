//! An OTLP receiver on loopback. It decodes HTTP with protobuf, and gRPC, each also behind mutual TLS.

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use prost::Message;
use rustls::pki_types::PrivatePkcs8KeyDer;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// Every export must carry this header.
pub const HEADER: (&str, &str) = ("x-token", "secret");

/// A span, and the `service.name` of its process.
#[derive(Clone, Debug)]
pub struct Received {
    pub service: String,
    pub span: Span,
}

pub fn text<'a>(attributes: &'a [KeyValue], key: &str) -> Option<&'a str> {
    match attributes.iter().find(|attribute| attribute.key == key)?.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}

#[derive(Clone, Default)]
struct Store(Arc<Mutex<Vec<Received>>>);

impl Store {
    fn add(&self, request: ExportTraceServiceRequest) {
        for process in request.resource_spans {
            let attributes = process.resource.unwrap_or_default().attributes;
            let service = text(&attributes, "service.name").unwrap_or_default();
            let spans = process.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0.lock().extend(spans.map(|span| Received { service: service.into(), span }));
        }
    }

    async fn serve_http(self, stream: TcpStream) -> Option<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|read| *read > 0)?;
            }
            let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            assert!(head.starts_with("POST /v1/traces HTTP/1.1"), "{head}");
            assert_eq!((header("content-type"), header(HEADER.0)), (Some("application/x-protobuf"), Some(HEADER.1)));
            let mut body = vec![0; header("content-length")?.parse().ok()?];
            stream.read_exact(&mut body).await.ok()?;
            self.add(ExportTraceServiceRequest::decode(body.as_slice()).expect("OTLP"));
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.ok()?;
        }
    }
}

#[tonic::async_trait]
impl TraceService for Store {
    async fn export(
        &self,
        request: tonic::Request<ExportTraceServiceRequest>,
    ) -> Result<tonic::Response<ExportTraceServiceResponse>, tonic::Status> {
        assert!(request.metadata().get(HEADER.0).is_some_and(|token| token == HEADER.1));
        self.add(request.into_inner());
        Ok(tonic::Response::new(ExportTraceServiceResponse::default()))
    }
}

pub struct Collector {
    pub http: SocketAddr,
    pub grpc: SocketAddr,
    store: Store,
    runtime: Runtime,
}

fn listen(runtime: &Runtime) -> (TcpListener, SocketAddr) {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
    let address = listener.local_addr().expect("bound");
    (listener, address)
}

impl Collector {
    pub fn start() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let (store, (listener, http)) = (Store::default(), listen(&runtime));
        let serving = store.clone();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve_http(stream));
            }
        });
        let (listener, grpc) = listen(&runtime);
        let (service, incoming) =
            (TraceServiceServer::new(store.clone()), tonic::transport::server::TcpIncoming::from(listener));
        runtime.spawn(async move { tonic::transport::Server::builder().serve_with_incoming(service, incoming).await });
        Self { http, grpc, store, runtime }
    }

    /// Puts mutual TLS in front of `plain`. Both ends use `cert.pem` and `key.pem`, which it writes into `folder`.
    pub fn behind_tls(&self, plain: SocketAddr, folder: &Path) -> SocketAddr {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        std::fs::write(folder.join("cert.pem"), made.cert.pem()).expect("written");
        std::fs::write(folder.join("key.pem"), made.signing_key.serialize_pem()).expect("written");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).expect("valid");
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let clients = rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let clients = clients.build().expect("a verifier");
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.expect("the provider has them").with_client_cert_verifier(clients);
        let config = config.with_single_cert(vec![made.cert.der().clone()], key.into()).expect("a matching key");
        let (acceptor, (listener, address)) =
            (tokio_rustls::TlsAcceptor::from(Arc::new(config)), listen(&self.runtime));
        self.runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let accepted = acceptor.accept(stream);
                tokio::spawn(async move {
                    tokio::io::copy_bidirectional(&mut accepted.await?, &mut TcpStream::connect(plain).await?).await
                });
            }
        });
        address
    }

    pub fn spans(&self) -> Vec<Received> {
        self.store.0.lock().clone()
    }
}
