//! Replaces secrets in a stream with asterisks, even if they span several writes.

const ASTERISK_COUNT: usize = 3;

/// Whether more output may follow a chunk, and so complete a secret that begins at its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Chunk {
    Intermediate,
    Last,
}

/// A streaming filter that hides secrets in a task's output.
#[derive(Clone, Default)]
pub struct Mask {
    /// The byte strings to mask, longest first. None of them is empty.
    secrets: Vec<Vec<u8>>,
    /// The last bytes of the stream, held back because they could be the start of a secret.
    held: Vec<u8>,
    keeps_length: bool,
}

impl Mask {
    /// Returns a filter for these secrets, and for each of their lines that is long enough to be revealing.
    pub fn new<'a>(secrets: impl Iterator<Item = &'a str>) -> Mask {
        // Programs often print a key file line by line. Its short lines, such as braces, give nothing away.
        let parts =
            secrets.flat_map(|secret| secret.lines().map(str::trim).filter(|line| line.len() >= 8).chain([secret]));
        let mut secrets = Vec::from_iter(parts.filter(|part| !part.is_empty()).map(Vec::from));

        // Try the longest first, so that a secret is masked in full even if it starts with another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        secrets.dedup();
        Mask { secrets, ..Mask::default() }
    }

    /// Returns a new filter for the same secrets that replaces each byte of a secret with one asterisk. The data keeps
    /// its length, so a format with length prefixes stays valid.
    pub fn of_same_length(&self) -> Mask {
        Mask { secrets: self.secrets.clone(), held: Vec::new(), keeps_length: true }
    }

    /// Returns whether there are no secrets to mask.
    pub fn is_empty(&self) -> bool {
        self.secrets.is_empty()
    }

    /// Returns `text` with all secrets replaced by asterisks. The text is treated as complete, and does not affect the
    /// stream that is being filtered.
    pub fn whole(&self, text: &[u8]) -> Vec<u8> {
        Mask { secrets: self.secrets.clone(), ..Mask::default() }.push(text, Chunk::Last)
    }

    /// Takes the next bytes of the stream, and returns the output that is safe to show, with secrets replaced by
    /// asterisks. Trailing bytes that could be the start of a secret are held back, unless `chunk` is `Chunk::Last`.
    pub fn push(&mut self, bytes: &[u8], chunk: Chunk) -> Vec<u8> {
        let is_last = chunk == Chunk::Last;
        let all = [&self.held, bytes].concat();
        let mut rest = &all[..];
        let mut shown = Vec::with_capacity(all.len());
        while let [first, others @ ..] = rest {
            let mut candidates = self.secrets.iter().filter(|secret| secret[0] == *first);
            match candidates.find(|secret| rest.starts_with(secret) || !is_last && secret.starts_with(rest)) {
                // The input ends with the start of a secret, so hold that back.
                Some(secret) if secret.len() > rest.len() => break,
                Some(secret) => {
                    let asterisks = if self.keeps_length { secret.len() } else { ASTERISK_COUNT };
                    shown.resize(shown.len() + asterisks, b'*');
                    rest = &rest[secret.len()..];
                }
                None => {
                    shown.push(*first);
                    rest = others;
                }
            }
        }
        self.held = rest.into();
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_wherever_the_stream_is_cut() {
        let text = b"aab abc ab\n> second line\na";
        for size in 1..=text.len() {
            let mut mask = Mask::new(["ab", "abc", "first line\nsecond line"].into_iter());
            let mut shown = Vec::from_iter(text.chunks(size).flat_map(|part| mask.push(part, Chunk::Intermediate)));
            shown.extend(mask.push(&[], Chunk::Last));
            assert_eq!(String::from_utf8_lossy(&shown), "a*** *** ***\n> ***\na", "in parts of {size}");
        }
    }
}
