//! The attribute [`macro@grpc_service`].

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::{Error, FnArg, ImplItem, ImplItemFn, ItemImpl, ReturnType, parse_macro_input, parse_quote};

/// Implements a service trait of tonic. It replaces `#[tonic::async_trait]`, and compiles several times faster.
///
/// The methods of these traits have lifetime bounds. In a function with such bounds, rustc does not cache its proofs that
/// a type is `Send`, so every handler would walk through all types of the node many times. This attribute moves each body
/// into a method without bounds, which the trait's method calls. The future is still boxed exactly once.
#[proc_macro_attribute]
pub fn grpc_service(_: TokenStream, item: TokenStream) -> TokenStream {
    expand(parse_macro_input!(item as ItemImpl)).unwrap_or_else(|error| error.into_compile_error().into())
}

fn expand(mut service: ItemImpl) -> syn::Result<TokenStream> {
    let Some((_, service_trait, _)) = service.trait_.clone() else {
        return Err(Error::new_spanned(&service.self_ty, "expected the implementation of a trait"));
    };

    let mut handlers = Vec::new();
    for item in &mut service.items {
        if let ImplItem::Fn(method) = item {
            handlers.push(extract_handler(method)?);
        }
    }

    let signatures = handlers.iter().map(|handler| &handler.sig);
    let (generics, _, bounds) = service.generics.split_for_impl();
    let service_type = &service.self_ty;
    // The handlers are in a subtrait, so that they can name associated types such as `Self::ScanStream`.
    let expanded = quote! {
        const _: () = {
            trait Handlers: #service_trait { #(#signatures;)* }
            impl #generics Handlers for #service_type #bounds { #(#handlers)* }
            #service
        };
    };
    Ok(expanded.into())
}

/// Returns a new method with the body of `method`, and makes `method` call it.
fn extract_handler(method: &mut ImplItemFn) -> syn::Result<ImplItemFn> {
    let ImplItemFn { attrs, sig, block, .. } = method.clone();
    let unexpected = || Error::new_spanned(&sig, "expected `async fn name(&self, request: Request) -> Result`");
    let inputs: Vec<&FnArg> = sig.inputs.iter().collect();
    let [receiver @ FnArg::Receiver(_), FnArg::Typed(request)] = inputs[..] else { return Err(unexpected()) };
    let ReturnType::Type(_, output) = &sig.output else { return Err(unexpected()) };

    let name = &sig.ident;
    let handler = format_ident!("handle_{name}");
    let pattern = &request.pat;
    let request_type = &request.ty;
    let statements = &block.stmts;

    *method = parse_quote! {
        fn #name<'service, 'future>(&'service self, request: #request_type)
            -> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'future>>
        where
            'service: 'future,
            Self: 'future,
        {
            Handlers::#handler(self, request)
        }
    };

    Ok(parse_quote! {
        #(#attrs)*
        fn #handler(#receiver, request: #request_type)
            -> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + '_>>
        {
            Box::pin(async move {
                // An async block cannot declare its type. This line gives it one, which coercions in the body need.
                if let Some(typed) = None::<#output> {
                    return typed;
                }
                // As in an async fn, a request that the body ignores lives as long as the future.
                let owned = request;
                let #pattern = owned;
                #(#statements)*
            })
        }
    })
}
