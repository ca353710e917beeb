//! `PipelineRequest` with its requests left encoded. Each one is counted before it is decoded, and a malformed one fails
//! alone.

use std::sync::LazyLock;

use bytes::Bytes;
use understudy_front::methods::Method;

static GET: LazyLock<&Method> = LazyLock::new(|| Method::of("/understudy.v1.Kv/Get"));
static COMMIT: LazyLock<&Method> = LazyLock::new(|| Method::of("/understudy.v1.Kv/Commit"));
static TXN: LazyLock<&Method> = LazyLock::new(|| Method::of("/understudy.v1.Kv/Txn"));
static SCAN: LazyLock<&Method> = LazyLock::new(|| Method::of("/understudy.v1.Kv/Scan"));

#[derive(prost::Message)]
pub struct Message {
    #[prost(message, repeated, tag = "1")]
    pub calls: Vec<Call>,
}

#[derive(prost::Message)]
pub struct Call {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub timeout_ms: u64,
    #[prost(string, tag = "3")]
    pub traceparent: String,
    #[prost(string, tag = "4")]
    pub tracestate: String,
    #[prost(uint32, tag = "9")]
    pub client_port: u32,
    #[prost(oneof = "Request", tags = "5, 6, 7, 8")]
    pub request: Option<Request>,
}

#[derive(prost::Oneof)]
pub enum Request {
    #[prost(bytes = "bytes", tag = "5")]
    Get(Bytes),
    #[prost(bytes = "bytes", tag = "6")]
    Commit(Bytes),
    #[prost(bytes = "bytes", tag = "7")]
    Txn(Bytes),
    #[prost(bytes = "bytes", tag = "8")]
    Scan(Bytes),
}

impl Request {
    /// A copy that does not keep the whole message of the pipeline in memory.
    pub fn detached(&self) -> Self {
        let copy = Bytes::copy_from_slice(self.unary().1);
        match self {
            Self::Get(_) => Self::Get(copy),
            Self::Commit(_) => Self::Commit(copy),
            Self::Txn(_) => Self::Txn(copy),
            Self::Scan(_) => Self::Scan(copy),
        }
    }

    /// The row of the unary call, and its message.
    pub fn unary(&self) -> (&'static Method, &[u8]) {
        match self {
            Self::Get(message) => (*GET, message),
            Self::Commit(message) => (*COMMIT, message),
            Self::Txn(message) => (*TXN, message),
            Self::Scan(message) => (*SCAN, message),
        }
    }
}
