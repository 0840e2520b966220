//! Reads the arrays and objects of a client's JSON, and stops at [`ELEMENTS_MAX`] elements. An empty string takes three
//! bytes in an array, and 24 in memory.

use std::fmt;
use std::marker::PhantomData;

use broky_proto::limits::ELEMENTS_MAX;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// The text of the error for too many elements.
pub(crate) const TOO_MANY: &str = "a list has more than 200000 elements";

/// An array.
#[derive(Deserialize)]
#[serde(transparent, bound = "T: Deserialize<'de>")]
pub(crate) struct List<T>(#[serde(deserialize_with = "list")] pub(crate) Vec<T>);

/// An object of strings.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct Pairs(#[serde(deserialize_with = "pairs")] pub(crate) Vec<(String, String)>);

pub(crate) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Vec<T>, D::Error> {
    json.deserialize_seq(ListVisitor(PhantomData))
}

pub(crate) fn pairs<'de, D: Deserializer<'de>, C: FromIterator<(String, String)>>(json: D) -> Result<C, D::Error> {
    json.deserialize_map(PairsVisitor).map(C::from_iter)
}

struct ListVisitor<T>(PhantomData<T>);

struct PairsVisitor;

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Vec<T>, A::Error> {
        collect(|| array.next_element())
    }
}

impl<'de> Visitor<'de> for PairsVisitor {
    type Value = Vec<(String, String)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        collect(|| object.next_entry())
    }
}

fn collect<T, E: Error>(mut next: impl FnMut() -> Result<Option<T>, E>) -> Result<Vec<T>, E> {
    let mut all = Vec::new();
    while let Some(element) = next()? {
        if all.len() == ELEMENTS_MAX {
            return Err(E::custom(TOO_MANY));
        }
        all.push(element);
    }
    Ok(all)
}
