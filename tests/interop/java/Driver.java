// Runs the client for the tests. The arguments are node addresses, and each line of input is one command:
// "put KEY VALUE", "get KEY" or "resolve KEY", which replaces the siblings with their concatenation.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.util.List;
import java.util.Scanner;

public final class Driver {
    public static void main(String[] nodes) {
        try (Client client = new Client(List.of(nodes)); Scanner input = new Scanner(System.in)) {
            while (input.hasNextLine()) {
                try {
                    System.out.println(run(client, input.nextLine().split(" ")));
                } catch (IOException error) {
                    System.out.println("error: " + error.getMessage());
                }
            }
        }
    }

    private static String run(Client client, String[] words) throws IOException {
        byte[] key = words[1].getBytes(UTF_8);
        if (words[0].equals("put")) {
            client.put(key, words[2].getBytes(UTF_8), null);
            return "ok";
        }
        Client.Versions versions = client.get(key);
        List<String> values = versions.values().stream().map(value -> new String(value, UTF_8)).sorted().toList();
        if (words[0].equals("get")) return values.toString();
        client.put(key, String.join("+", values).getBytes(UTF_8), versions.ctx());
        return "ok";
    }
}
