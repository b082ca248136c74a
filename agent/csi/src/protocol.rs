//! The generated messages of CSI's node service and of the plugin registration.

#![allow(missing_docs, unused_qualifications)]

tonic::include_proto!("csi.v1");
tonic::include_proto!("pluginregistration");
