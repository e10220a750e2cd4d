//! The interface, generated from `proto/csi.proto`.

// Generated code, which carries the comments of its source file.
#![allow(clippy::all)]

tonic::include_proto!("csi.v1");
