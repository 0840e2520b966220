//! Builds protobuf messages field by field, including invalid messages that no encoder produces.

/// Wire type of variable-length numbers.
pub const VARINT: u32 = 0;
/// Wire type of 8-byte numbers.
pub const FIXED64: u32 = 1;
/// Wire type of length-prefixed bytes.
pub const LEN: u32 = 2;
/// Wire type that starts a protobuf group, the deprecated form of an embedded message.
pub const GROUP: u32 = 3;
/// Wire type of 4-byte numbers.
pub const FIXED32: u32 = 5;

/// A protobuf message, built field by field.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Wire(pub Vec<u8>);

impl Wire {
    /// An empty message.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends the tag of a field.
    #[must_use]
    pub fn tag(self, field: u32, wire_type: u32) -> Self {
        self.number(u64::from(field << 3 | wire_type))
    }

    /// Appends a variable-length number without a tag.
    #[must_use]
    pub fn number(mut self, mut number: u64) -> Self {
        loop {
            // `unwrap` cannot fail, because seven bits fit into a byte.
            let low = u8::try_from(number & 0x7f).unwrap();
            number >>= 7;
            self.0.push(if number == 0 { low } else { low | 0x80 });
            if number == 0 {
                return self;
            }
        }
    }

    /// Appends a field with a variable-length number.
    #[must_use]
    pub fn varint(self, field: u32, number: u64) -> Self {
        self.tag(field, VARINT).number(number)
    }

    /// Appends a field with an 8-byte number.
    #[must_use]
    pub fn fixed64(self, field: u32, number: u64) -> Self {
        self.tag(field, FIXED64).raw(&number.to_le_bytes())
    }

    /// Appends a field with a 4-byte number.
    #[must_use]
    pub fn fixed32(self, field: u32, number: u32) -> Self {
        self.tag(field, FIXED32).raw(&number.to_le_bytes())
    }

    /// Appends a field with bytes or an embedded message.
    #[must_use]
    pub fn bytes(self, field: u32, bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref();
        self.tag(field, LEN).number(bytes.len() as u64).raw(bytes)
    }

    /// Appends raw bytes.
    #[must_use]
    pub fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

impl AsRef<[u8]> for Wire {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns `bytes` as a gRPC message: a header with `flags` and the correct length, followed by `bytes`.
///
/// # Panics
/// When `bytes` is longer than 4 GiB.
#[must_use]
pub fn framed(flags: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&claimed(flags, u32::try_from(bytes.len()).unwrap())[..], bytes].concat()
}

/// The header of a gRPC message that claims the length `len`. A test can send fewer or more bytes after the header.
#[must_use]
pub fn claimed(flags: u8, len: u32) -> Vec<u8> {
    [&[flags][..], &len.to_be_bytes()].concat()
}
