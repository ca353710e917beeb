//! The etcd API: its services, and real programs that were written for etcd.

mod auth;
mod etcdctl;
mod import;
mod kubeadm;
mod kubernetes;
mod kv;
mod libraries;
mod members;
mod monitoring;
mod patroni;
mod port;
mod program;
mod restart;
mod watch;
