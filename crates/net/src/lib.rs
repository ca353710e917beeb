//! The network: the only code that opens and accepts connections.
//!
//! | module | what it does |
//! |---|---|
//! | [`cert`] | makes certificates and revocation lists |
//! | [`dial`] | opens gRPC channels to other nodes |
//! | [`listen`] | accepts connections to the gRPC port, up to a limit, with reserved permits for members and operators |
//! | [`liveness`] | closes a connection on which no byte moves, and keeps a slow one |
//! | [`member_channel`] | gives up a connection that has reached another node than the intended one |
//! | `names` | looks up host names |
//! | [`pipeline`] | sends frequent calls over one stream, for clients and for members that forward |
//! | [`transport`] | the byte streams that both use: TCP, or a replacement in simulations |
//! | [`tls`] | encrypts these streams, and checks certificates |
//! | [`peer_identity`] | ties the node id in a request to the certificate of its connection |
//! | [`stream_limit`] | limits the number of WAL streams and seeds that a node serves at a time |

#[cfg(target_os = "linux")]
mod acknowledged;
pub mod cert;
pub mod dial;
pub mod listen;
pub mod liveness;
mod log_limit;
pub mod member_channel;
mod names;
pub mod peer_identity;
pub mod pipeline;
pub mod stream_limit;
pub mod tls;
pub mod transport;

pub use dial::{DialError, Dialer, Tuning};
pub use member_channel::MemberChannel;
pub use transport::{ByteStream, Listener, Transport};
