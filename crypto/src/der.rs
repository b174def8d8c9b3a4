//! Writes DER elements (X.690, 8.1 and 10.1).

/// Encodes an element with this identifier octet.
pub fn encode(identifier: u8, content: &[u8]) -> Vec<u8> {
    let len = content.len().to_be_bytes();
    match &len[content.len().leading_zeros() as usize / 8..] {
        [] => vec![identifier, 0],
        &[short] if short < 0x80 => [&[identifier, short][..], content].concat(),
        long => [&[identifier, 0x80 | long.len() as u8][..], long, content].concat(),
    }
}

/// Encodes an element whose content is the concatenation of `parts`.
pub fn concat(identifier: u8, parts: &[&[u8]]) -> Vec<u8> {
    encode(identifier, &parts.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_has_its_shortest_form() {
        let cases: [(usize, &[u8]); 7] = [
            (0, &[4, 0]),
            (127, &[4, 127]),
            (128, &[4, 0x81, 128]),
            (255, &[4, 0x81, 255]),
            (256, &[4, 0x82, 1, 0]),
            (65_535, &[4, 0x82, 255, 255]),
            (65_536, &[4, 0x83, 1, 0, 0]),
        ];
        for (len, header) in cases {
            let content = vec![7; len];
            assert!(encode(4, &content) == [header, &content].concat(), "{len}");
        }
    }
}
