// A kvbus client in Java, written from kvbus/wire/PROTOCOL.md alone. It uses Jackson, and JZMQ or JeroMQ 0.6.

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.dataformat.cbor.CBORFactory;
import java.io.IOException;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.zeromq.ZMQ;

public final class Client implements AutoCloseable {
    /** The values of a key, and the context with which a put replaces them. */
    public record Versions(List<byte[]> values, byte[] ctx) {}

    private static final int DEADLINE_MS = 3000;
    private static final Set<String> TRY_NEXT_NODE = Set.of("shutting_down", "no_quorum", "read_only", "corrupt");

    private final ObjectMapper cbor = new ObjectMapper(new CBORFactory());
    private final ZMQ.Context context = ZMQ.context(1);
    private final List<String> nodes;
    private ZMQ.Socket socket;
    private int node = -1;
    private long lastId;

    public Client(List<String> nodes) {
        this.nodes = nodes;
        connectToNextNode();
    }

    public Versions get(byte[] key) throws IOException {
        JsonNode reply = call("get", Map.of("key", key));
        List<byte[]> values = new ArrayList<>();
        for (JsonNode value : reply.get("values")) values.add(value.binaryValue());
        return new Versions(values, reply.get("ctx").binaryValue());
    }

    /** Replaces the versions that `ctx` covers, or all versions if it is null. */
    public void put(byte[] key, byte[] value, byte[] ctx) throws IOException {
        call("put", ctx == null ? Map.of("key", key, "value", value) : Map.of("key", key, "value", value, "ctx", ctx));
    }

    @Override
    public void close() {
        socket.close();
        context.term();
    }

    private JsonNode call(String op, Map<String, Object> fields) throws IOException {
        Map<String, Object> request = new LinkedHashMap<>();
        request.put("id", ++lastId);
        request.put("op", op);
        request.put("deadline_ms", DEADLINE_MS);
        request.putAll(fields);
        String problem = "";
        for (int attempt = 0; attempt < nodes.size(); attempt++) {
            socket.send(cbor.writeValueAsBytes(request), 0);
            byte[] body = socket.recv();
            JsonNode reply = body == null ? cbor.createObjectNode() : cbor.readTree(body);
            if (reply.path("ok").asBoolean()) return reply;
            JsonNode error = reply.path("error");
            problem = error.path("message").asText("no reply");
            boolean isDefinite = error.path("definite").asBoolean();
            if (isDefinite && !TRY_NEXT_NODE.contains(error.get("code").asText())) break;
            connectToNextNode();
            if (!isDefinite && !op.equals("get")) throw new IOException("the outcome is unknown: " + problem);
        }
        throw new IOException(problem);
    }

    // A REQ socket that has timed out accepts no further request, so each connection has a new socket.
    private void connectToNextNode() {
        if (socket != null) socket.close();
        node = (node + 1) % nodes.size();
        socket = context.socket(ZMQ.REQ);
        socket.setLinger(0);
        socket.setReceiveTimeOut(DEADLINE_MS);
        socket.connect(nodes.get(node));
    }
}
