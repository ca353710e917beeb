//! The fake nodes `n1`, `n2` and `n3`, which give fixed answers to any call of the API.
//!
//! A message is written in protobuf's JSON, except that bytes are text with one character for each byte. `SELF` stands for the
//! name of the node that answers, and `PORT1` to `PORT3` for the ports of the nodes. `PORT0` refuses connections. The message
//! `{"refusal": REASON, "message": TEXT, ...}` ends a call with an error, whose metadata are the other fields.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor};
use serde_json::Value;
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::body::Body;
use tower::service_fn;
use understudy_api::codec::Codec;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::FILE_DESCRIPTOR_SET;

const PACKAGE: &str = "understudy.v1.";

static API: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the descriptors are complete"));

#[derive(Clone)]
pub struct Answer {
    /// For example `Cluster/Status`.
    pub method: String,
    /// The answer applies only after a call of this method.
    pub after: Option<String>,
    pub messages: Vec<Value>,
}

/// The last one that applies is given.
#[derive(Clone, Default)]
pub struct Answers(Vec<Answer>);

impl Answers {
    pub fn add(&mut self, answer: Answer) {
        self.0.push(answer);
    }

    pub fn patch(&mut self, patch: Answer) {
        let earlier = self.0.iter().rfind(|answer| answer.method == patch.method).expect("an answer to patch");
        let mut messages = earlier.messages.clone();
        merge(&mut messages[0], &patch.messages[0]);
        self.add(Answer { messages, ..patch });
    }
}

fn merge(old: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else { return old.clone_from(patch) };
    if old.is_null() {
        return old.clone_from(patch);
    }

    for (name, value) in fields {
        match name.parse::<usize>() {
            Ok(index) => merge(&mut old[index], value),
            Err(_) => merge(&mut old[name], value),
        }
    }
}

/// What the nodes know during one run of a command.
#[derive(Default)]
struct Run {
    answers: Answers,
    called: BTreeSet<String>,
}

impl Run {
    fn call(&mut self, method: &str) -> Option<Vec<Value>> {
        let is_due = |answer: &Answer| answer.after.as_ref().is_none_or(|after| self.called.contains(after));
        let answer = self.answers.0.iter().rfind(|answer| answer.method == method && is_due(answer));
        self.called.insert(method.to_owned());
        answer.map(|answer| answer.messages.clone())
    }
}

pub struct Nodes {
    run: Arc<Mutex<Run>>,
    ports: Vec<u16>,
    /// It keeps `PORT0` from other processes, and does not listen.
    _closed: TcpSocket,
    runtime: Runtime,
}

impl Nodes {
    pub fn start() -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let sockets = [(); 4].map(|()| bound_socket());
        let ports = sockets.iter().map(|socket| socket.local_addr().expect("an address").port()).collect();
        let [closed, open @ ..] = sockets;

        let nodes = Self { run: Arc::default(), ports, _closed: closed, runtime };
        for (number, socket) in (1..).zip(open) {
            nodes.serve(format!("n{number}"), socket);
        }
        nodes
    }

    fn serve(&self, name: String, socket: TcpSocket) {
        let _context = self.runtime.enter();
        let connections = TcpListenerStream::new(socket.listen(128).expect("a listener"));

        let node = Arc::new(Node { name, run: Arc::clone(&self.run), ports: self.ports.clone() });
        let service = service_fn(move |request| Arc::clone(&node).answer(request));
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, connections));
    }

    /// Forgets the calls of the last command.
    pub fn begin(&self, answers: Answers) {
        *self.run.lock() = Run { answers, called: BTreeSet::new() };
    }

    pub fn with_ports(&self, text: &str) -> String {
        with_ports(&self.ports, text)
    }

    /// The names are as wide as the numbers, so tables stay aligned.
    pub fn without_ports(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (number, port) in self.ports.iter().enumerate() {
            text = text.replace(&format!("127.0.0.1:{port}"), &format!("127.0.0.1:PORT{number}"));
        }
        text
    }
}

fn bound_socket() -> TcpSocket {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    socket
}

fn with_ports(ports: &[u16], text: &str) -> String {
    let mut text = text.to_owned();
    for (number, port) in ports.iter().enumerate() {
        text = text.replace(&format!("PORT{number}"), &port.to_string());
    }
    text
}

struct Node {
    name: String,
    run: Arc<Mutex<Run>>,
    ports: Vec<u16>,
}

impl Node {
    /// A unary answer is sent like a stream of one message.
    async fn answer(self: Arc<Self>, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        let method = request.uri().path().trim_start_matches('/').trim_start_matches(PACKAGE);
        let Some(messages) = self.run.lock().call(method) else {
            return Ok(Status::unimplemented("").into_http());
        };

        let kind = answer_type(method);
        let messages: Vec<_> = messages.iter().map(|message| self.message(&kind, message)).collect();
        let handler = service_fn(move |_: tonic::Request<()>| {
            std::future::ready(Ok(tonic::Response::new(futures::stream::iter(messages.clone()))))
        });
        Ok(tonic::server::Grpc::new(Codec::<DynamicMessage, ()>::default()).server_streaming(handler, request).await)
    }

    fn message(&self, kind: &MessageDescriptor, written: &Value) -> Result<DynamicMessage, Status> {
        let text = with_ports(&self.ports, &written.to_string()).replace("SELF", &self.name);
        let mut json: Value = serde_json::from_str(&text).expect("JSON");
        if json.get("refusal").is_some() {
            return Err(refusal(&json).into());
        }

        encode_bytes(&Kind::Message(kind.clone()), &mut json);
        Ok(DynamicMessage::deserialize(kind.clone(), json).unwrap_or_else(|error| panic!("{error}: {text}")))
    }
}

fn answer_type(method: &str) -> MessageDescriptor {
    let (service, name) = method.split_once('/').expect("a path");
    let service = API.get_service_by_name(&format!("{PACKAGE}{service}")).expect("a service of the API");
    service.methods().find(|method| method.name() == name).expect("a method of the API").output()
}

fn refusal(json: &Value) -> RpcError {
    let text = |name: &str| json[name].as_str().expect("a text");
    let reason = Reason::from_name(text("refusal")).expect("a reason");

    let mut error = RpcError::new(reason, text("message"));
    for name in
        json.as_object().expect("an object").keys().filter(|name| !["refusal", "message"].contains(&name.as_str()))
    {
        error = error.with(name, text(name));
    }
    error
}

/// Converts the bytes in a value to base64, which protobuf's JSON requires.
fn encode_bytes(kind: &Kind, json: &mut Value) {
    match (kind, json) {
        (_, Value::Array(items)) => items.iter_mut().for_each(|item| encode_bytes(kind, item)),
        (Kind::Message(message), Value::Object(fields)) => {
            for (name, value) in fields {
                if let Some(field) = message.get_field_by_name(name) {
                    encode_bytes(&field.kind(), value);
                }
            }
        }
        (Kind::Bytes, Value::String(text)) => {
            let bytes: Vec<u8> = text.chars().map(|character| u8::try_from(character).expect("a byte")).collect();
            *text = BASE64_STANDARD.encode(bytes);
        }
        _ => {}
    }
}
