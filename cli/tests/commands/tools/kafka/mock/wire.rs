//! The primitive types of Kafka's protocol.
//!
//! From some version on, each API is *flexible* (KIP-482): lengths are varints, and each structure ends with tagged
//! fields. All numbers are `i64` here, whatever their size on the wire.

/// Reads a request. Panics when the request is malformed.
pub(super) struct Reader<'a> {
    pub(super) rest: &'a [u8],
    pub(super) is_flexible: bool,
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> &'a [u8] {
        self.rest.split_off(..len).unwrap()
    }

    /// Reads a signed number of this many bytes.
    pub(super) fn int(&mut self, bytes: usize) -> i64 {
        let bytes = self.take(bytes);
        bytes[1..].iter().fold(bytes[0].cast_signed().into(), |value, byte| value << 8 | i64::from(*byte))
    }

    pub(super) fn uuid(&mut self) -> u128 {
        u128::from_be_bytes(self.take(16).try_into().unwrap())
    }

    fn varint(&mut self) -> usize {
        let byte = usize::from(self.take(1)[0]);
        if byte < 0x80 { byte } else { (byte & 0x7f) | self.varint() << 7 }
    }

    /// Reads a length, which has this many bytes in older versions. `None` for null.
    fn length(&mut self, bytes: usize) -> Option<usize> {
        if self.is_flexible { self.varint().checked_sub(1) } else { self.int(bytes).try_into().ok() }
    }

    pub(super) fn nullable_string(&mut self) -> Option<String> {
        self.length(2).map(|len| String::from_utf8(self.take(len).to_vec()).unwrap())
    }

    pub(super) fn string(&mut self) -> String {
        self.nullable_string().unwrap()
    }

    pub(super) fn bytes(&mut self) -> &'a [u8] {
        let len = self.length(4).unwrap();
        self.take(len)
    }

    /// Reads an array of structures, each with its tagged fields.
    pub(super) fn structures<T>(&mut self, mut read: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let count = self.length(4).unwrap();
        let mut one = || {
            let structure = read(self);
            self.tags();
            structure
        };
        (0..count).map(|_| one()).collect()
    }

    /// Skips the tagged fields.
    pub(super) fn tags(&mut self) {
        for _ in 0..if self.is_flexible { self.varint() } else { 0 } {
            let (_tag, len) = (self.varint(), self.varint());
            self.take(len);
        }
    }
}

/// Writes a response or a batch.
#[derive(Default)]
pub(super) struct Writer {
    pub(super) bytes: Vec<u8>,
    pub(super) is_flexible: bool,
    /// The field with tag 0 of the current structure.
    pub(super) tagged: Option<Vec<u8>>,
}

impl Writer {
    pub(super) fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Writes a number with this many bytes.
    pub(super) fn int(&mut self, bytes: usize, value: impl TryInto<i64>) -> &mut Self {
        self.raw(&value.try_into().ok().unwrap().to_be_bytes()[8 - bytes..])
    }

    fn varint(&mut self, value: u64) -> &mut Self {
        let low = value.to_le_bytes()[0];
        if value < 0x80 { self.raw(&[low]) } else { self.raw(&[low | 0x80]).varint(value >> 7) }
    }

    /// Writes a signed varint, as records have them.
    pub(super) fn zigzag(&mut self, value: impl TryInto<i64>) -> &mut Self {
        let value: i64 = value.try_into().ok().unwrap();
        self.varint((value << 1 ^ value >> 63).cast_unsigned())
    }

    /// Writes a length, which has this many bytes in older versions. `None` for null.
    pub(super) fn length(&mut self, bytes: usize, len: Option<usize>) -> &mut Self {
        let len = len.map_or(-1, |len| i64::try_from(len).unwrap());
        if self.is_flexible { self.varint((len + 1).cast_unsigned()) } else { self.int(bytes, len) }
    }

    pub(super) fn string<'a>(&mut self, text: impl Into<Option<&'a str>>) -> &mut Self {
        let text = text.into();
        self.length(2, text.map(str::len)).raw(text.unwrap_or_default().as_bytes())
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.length(4, Some(bytes.len())).raw(bytes)
    }

    /// Writes an array of structures, each with its tagged fields.
    pub(super) fn structures<T>(&mut self, all: impl IntoIterator<Item = T>, mut write: impl FnMut(&mut Self, T)) {
        let all: Vec<T> = all.into_iter().collect();
        self.length(4, Some(all.len()));
        for structure in all {
            write(self, structure);
            self.tags();
        }
    }

    /// Ends a structure.
    pub(super) fn tags(&mut self) {
        if let Some(field) = self.tagged.take() {
            self.raw(&[1, 0]).varint(field.len() as u64).raw(&field);
        } else if self.is_flexible {
            self.raw(&[0]);
        }
    }
}
