//! The HTTP client for S3, which tolerates servers that answer a range request with status 200, as rclone's does.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

#[derive(Debug)]
pub struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Tolerant(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Tolerant(HttpClient);

impl HttpService for Tolerant {
    // The signature that `async_trait` generates.
    fn call<'own, 'future>(&'own self, request: HttpRequest) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'own: 'future,
        Self: 'future,
    {
        async move {
            let mut response = self.0.execute(request).await?;
            // `object_store` still compares the range with the one that it asked for.
            if response.status() == 200 && response.headers().contains_key("content-range") {
                *response.status_mut() = 206u16.try_into().expect("206 is a status");
            }
            Ok(response)
        }
        .boxed()
    }
}
