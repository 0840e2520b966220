//! The parameters of a URL. A route takes those that it knows, and [`Query::finish`] rejects the others.

use std::str::FromStr;

use bytes::Bytes;
use percent_encoding::percent_decode_str;

use super::answer::Failure;

const PARAMETER_BYTES: usize = 128;

/// The parameters that no route has taken yet. The values can hold any bytes.
pub(crate) struct Query(Vec<(Bytes, Bytes)>);

impl Query {
    /// Decodes as HTML forms and `URLSearchParams` encode.
    pub(crate) fn parse(query: &str) -> Self {
        let decode = |text: &str| Bytes::from_iter(percent_decode_str(&text.replace('+', " ")));
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        Self(pairs.map(|(name, value)| (decode(name), decode(value))).collect())
    }

    /// About the memory of the parameters, or of the lists that a route makes of them.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| PARAMETER_BYTES + name.len() + value.len()).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first value of a parameter. The admin port reads its parameters so, and ignores the others.
    pub(crate) fn first(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(it, _)| *it == name).map(|(_, value)| value.as_ref())
    }

    /// Takes all values of a parameter.
    pub(super) fn all(&mut self, name: &str) -> Vec<Bytes> {
        self.0.extract_if(.., |(it, _)| *it == name).map(|(_, value)| value).collect()
    }

    /// Takes a parameter that may appear once.
    pub(super) fn one(&mut self, name: &str) -> Result<Option<Bytes>, Failure> {
        let mut values = self.all(name);
        let value = values.pop();
        if values.is_empty() { Ok(value) } else { Err(Failure::malformed(format!("{name} is given more than once"))) }
    }

    /// Takes a text. Bytes that are not UTF-8 are replaced.
    pub(super) fn text(&mut self, name: &str) -> Result<Option<String>, Failure> {
        Ok(self.one(name)?.map(|value| String::from_utf8_lossy(&value).into_owned()))
    }

    /// Takes a whole number.
    pub(super) fn number<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, Failure> {
        let wrong = || Failure::malformed(format!("{name} must be a whole number of {} bits", 8 * size_of::<T>()));
        let parse = |value: Bytes| str::from_utf8(&value).ok().and_then(|text| text.parse().ok()).ok_or_else(wrong);
        self.one(name)?.map(parse).transpose()
    }

    /// Takes a switch. Its name alone turns it on.
    pub(super) fn switch(&mut self, name: &str) -> Result<bool, Failure> {
        match self.one(name)?.map(|value| value.to_ascii_lowercase()).as_deref() {
            Some(b"" | b"true" | b"1") => Ok(true),
            None | Some(b"false" | b"0") => Ok(false),
            Some(_) => Err(Failure::malformed(format!("{name} must be true or false"))),
        }
    }

    /// Fails when a parameter is left. `known` lists those of the route.
    pub(super) fn finish(self, known: &str) -> Result<(), Failure> {
        let Some((name, _)) = self.0.first() else { return Ok(()) };
        Err(Failure::malformed(format!("unknown parameter \"{}\": this path takes {known}", name.escape_ascii())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_decoded_like_forms() {
        let mut query = Query::parse("p=a+b%2B%FF&&retain&p=x=y&n=7");
        assert_eq!(query.all("p"), [&b"a b+\xff"[..], b"x=y"]);
        assert_eq!((query.switch("retain").unwrap(), query.number::<u32>("n").unwrap()), (true, Some(7)));
        query.finish("").unwrap();
    }

    #[test]
    fn wrong_parameters_are_named() {
        let reason = |failure: Failure| failure.reason;
        assert_eq!(reason(Query::parse("a=1&a=2").one("a").unwrap_err()), "a is given more than once");
        assert_eq!(reason(Query::parse("a=-1").number::<u32>("a").unwrap_err()), "a must be a whole number of 32 bits");
        assert_eq!(reason(Query::parse("a=no").switch("a").unwrap_err()), "a must be true or false");
        assert_eq!(reason(Query::parse("b=1").finish("a").unwrap_err()), "unknown parameter \"b\": this path takes a");
    }
}
