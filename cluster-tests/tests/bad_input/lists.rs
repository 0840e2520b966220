//! Requests whose lists take far more memory than bytes.

use broky_cluster_tests::wire::{Wire, claimed, framed};
use broky_proto::limits::ELEMENTS_MAX;
use broky_proto::v1::ErrorCode;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

use crate::victim::Victim;

/// The field numbers that lead to each list in a message of the `.proto` files.
fn lists(files: &FileDescriptorSet, type_name: &str) -> Vec<Vec<u32>> {
    let mut messages = files.file.iter().flat_map(|file| file.message_type.iter().map(move |it| (file.package(), it)));
    let is_wanted = |(package, it): &(&str, &DescriptorProto)| format!(".{package}.{}", it.name()) == type_name;
    // The entry of a map is a nested type, and has no list.
    let Some((_, message)) = messages.find(is_wanted) else { return Vec::new() };
    let mut paths = Vec::new();
    for field in &message.field {
        let number = field.number().unsigned_abs();
        paths.extend((field.label() == Label::Repeated).then(|| vec![number]));
        if field.r#type() == Type::Message {
            paths.extend(lists(files, field.type_name()).into_iter().map(|rest| [vec![number], rest].concat()));
        }
    }
    paths
}

#[tokio::test]
async fn each_list_of_each_call_is_counted_before_it_is_decoded() {
    let victim = Victim::start(1).await;
    let mut connection = victim.connect().await;
    let files = FileDescriptorSet::decode(broky_proto::DESCRIPTORS).unwrap();
    let mut refused = 0;
    for (file, service) in files.file.iter().flat_map(|file| file.service.iter().map(move |it| (file, it))) {
        // The node never decodes a push of `Broker`.
        for method in service.method.iter().filter(|it| it.input_type() != ".broky.v1.PushRequest") {
            for path in lists(&files, method.input_type()) {
                let (list, outer) = path.split_last().unwrap();
                // A decoder would stop at the first element, which has a wrong wire type.
                let elements =
                    Wire::new().varint(*list, 0).raw(&Wire::new().bytes(*list, "").0.repeat(ELEMENTS_MAX + 1));
                let request = outer.iter().rev().fold(elements, |inner, number| Wire::new().bytes(*number, inner));
                let name = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let mut call = connection.call_path(&name).await;
                call.send(framed(0, request));
                let end = call.end().await;
                assert!(end.words.replace("%20", " ").contains("; the limit is "), "{name} {path:?}: {end:?}");
                assert!(end.code != ErrorCode::Unspecified && !end.code.is_retryable(), "{name} {path:?}: {end:?}");
                refused += 1;
            }
        }
    }
    assert!(refused > 30, "{refused}");
    drop(connection);
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn long_health_check_is_refused_by_its_length() {
    let victim = Victim::start(1).await;
    let mut connection = victim.connect().await;
    let mut call = connection.call_path("/grpc.health.v1.Health/Check").await;
    call.send(claimed(0, 1 << 20));
    assert_eq!(call.end().await.status, Some(11));
    drop((call, connection));
    victim.assert_unharmed().await;
}
