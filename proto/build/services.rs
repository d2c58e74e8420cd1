//! Generates the client and the server of each gRPC service, as thin wrappers around `ashlar_proto::rpc`.
//!
//! The modules, types and methods have the names that tonic's own generator gives them.

use prost_build::{Comments, Method, Service, ServiceGenerator};

/// Appends the modules `NAME_client` and `NAME_server` to the messages of a package.
pub(crate) struct Generator;

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, output: &mut String) {
        output.push_str(&client_module(&service));
        output.push_str(&server_module(&service));
    }
}

/// Converts `VolumeService` to `volume_service`.
fn snake_case(name: &str) -> String {
    let mut converted = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !converted.is_empty() {
            converted.push('_');
        }
        converted.push(letter.to_ascii_lowercase());
    }
    converted
}

fn docstring(comments: &Comments) -> String {
    let mut text = String::new();
    comments.append_with_indent(0, &mut text);
    text
}

fn client_module(service: &Service) -> String {
    let name = &service.name;
    let module = snake_case(name);
    let docstring = docstring(&service.comments);
    let methods: String = service.methods.iter().map(|method| client_method(service, method)).collect();
    format!(
        "pub mod {module}_client {{
            use crate::rpc::client::*;

            {docstring}
            #[derive(Debug, Clone)]
            pub struct {name}Client(Client);

            impl {name}Client {{
                pub fn new(channel: impl Into<Client>) -> Self {{
                    Self(channel.into())
                }}

                /// Accepts responses of up to `bytes`, instead of 4 MiB.
                pub fn max_decoding_message_size(self, bytes: usize) -> Self {{
                    Self(self.0.max_decoding_message_size(bytes))
                }}

                {methods}
            }}
        }}"
    )
}

fn client_method(service: &Service, method: &Method) -> String {
    let name = &method.name;
    let docstring = docstring(&method.comments);
    let path = format!("/{}.{}/{}", service.package, service.proto_name, method.proto_name);
    let input = format!("super::{}", method.input_type);
    let (_, output) = message_types(method);
    let receive = if method.server_streaming { "receive_stream" } else { "receive_one" };
    if method.client_streaming {
        return format!(
            "{docstring}
            pub fn {name}(&mut self, request: impl tonic::IntoStreamingRequest<Message = {input}>)
                -> Reply<'_, {output}> {{
                self.0.{receive}({path:?}, send_stream(request.into_streaming_request()))
            }}"
        );
    }
    // The inner function is not generic, so the encoder and the decoder are compiled here and not in each caller.
    format!(
        "{docstring}
        pub fn {name}(&mut self, request: impl tonic::IntoRequest<{input}>) -> Reply<'_, {output}> {{
            fn call(client: &mut Client, request: tonic::Request<{input}>) -> Reply<'_, {output}> {{
                client.{receive}({path:?}, send_one(request))
            }}
            call(&mut self.0, request.into_request())
        }}"
    )
}

/// Returns the types in which the request and the response of a method are received.
fn message_types(method: &Method) -> (String, String) {
    let input = received_type(&method.input_type, method.client_streaming);
    let output = received_type(&method.output_type, method.server_streaming);
    (input, output)
}

fn received_type(message: &str, is_stream: bool) -> String {
    if is_stream { format!("crate::rpc::Streaming<super::{message}>") } else { format!("super::{message}") }
}

fn server_module(service: &Service) -> String {
    let name = &service.name;
    let module = snake_case(name);
    let docstring = docstring(&service.comments);
    let full_name = format!("{}.{}", service.package, service.proto_name);
    let handlers: String = service.methods.iter().map(handler_declaration).collect();
    let routes: String = service.methods.iter().map(|method| route(&full_name, method)).collect();
    format!(
        "pub mod {module}_server {{
            use std::sync::Arc;

            use crate::rpc::server::*;

            {docstring}
            #[tonic::async_trait]
            pub trait {name}: Send + Sync + 'static {{
                {handlers}
            }}

            pub type {name}Server = Server<dyn {name}>;

            impl {name}Server {{
                pub fn new(handlers: impl {name}) -> Self {{
                    Self::with_router(Arc::new(handlers), route)
                }}
            }}

            impl tonic::server::NamedService for {name}Server {{
                const NAME: &'static str = {full_name:?};
            }}

            fn route(handlers: Arc<dyn {name}>, path: String, call: Call) -> Reply {{
                Box::pin(async move {{
                    match path.as_str() {{
                        {routes}
                        _ => Err(unknown_method(&path)),
                    }}
                }})
            }}
        }}"
    )
}

fn handler_declaration(method: &Method) -> String {
    let name = &method.name;
    let docstring = docstring(&method.comments);
    let (input, _) = message_types(method);
    let mut output = format!("super::{}", method.output_type);
    if method.server_streaming {
        output = format!("crate::rpc::ResponseStream<{output}>");
    }
    format!(
        "{docstring}
        async fn {name}(&self, request: tonic::Request<{input}>) -> Result<tonic::Response<{output}>, tonic::Status>;"
    )
}

/// Returns the match arm that calls the handler of a method.
fn route(service: &str, method: &Method) -> String {
    let name = &method.name;
    let path = format!("/{service}/{}", method.proto_name);
    let request = if method.client_streaming {
        "decode_stream(call)"
    } else {
        "decode_one(only_message(call).await?)?"
    };
    let send = if method.server_streaming { "send_stream" } else { "send_one" };
    format!("{path:?} => {send}(handlers.{name}({request}).await),")
}
