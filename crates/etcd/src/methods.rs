//! The calls of etcd's API in the JSON gateway and in the proto files.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MethodDescriptor};
use understudy_etcd_api::FILE_DESCRIPTOR_SET;
use understudy_front::methods::Method;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the compiled descriptors are well-formed"));

const JSON_PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

pub(crate) fn is_etcds(method: &Method) -> bool {
    !method.json_paths.is_empty()
}

pub(crate) fn of_json(path: &str) -> Option<&'static Method> {
    let path = JSON_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?;
    Method::all().iter().find(|method| method.json_paths.contains(&path))
}

/// Panics if the call is not one of etcd's.
pub(crate) fn descriptor(method: &Method) -> MethodDescriptor {
    let (service, name) = method.path[1..].split_once('/').expect("a service and a method");
    let service = DESCRIPTORS.get_service_by_name(service).expect("a service of the proto files");
    service.methods().find(|method| method.name() == name).expect("a method of the proto files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_of_the_gateway_leads_to_its_call() {
        for method in Method::all() {
            for path in method.json_paths.iter().flat_map(|path| JSON_PREFIXES.map(|prefix| format!("{prefix}{path}")))
            {
                assert_eq!(of_json(&path).map(descriptor), Some(descriptor(method)), "{path}");
            }
        }
    }
}
